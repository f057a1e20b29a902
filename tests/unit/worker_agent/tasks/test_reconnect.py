"""How often an executor tries to reach a dispatcher."""

from worker_agent.tasks.executor.stream import outage_delay_s


def test_attempts_stay_frequent_in_a_failover_and_become_rare_in_a_long_outage() -> None:
    assert [outage_delay_s(outage_s) for outage_s in (0, 2, 10, 3_600)] == [0, 0.5, 2.5, 5]
