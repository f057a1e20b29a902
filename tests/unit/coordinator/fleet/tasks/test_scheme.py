"""A worker that joins gets the scheme of the other gateways, if the masters' configuration names none."""

from dataclasses import replace

import pytest

from coordinator.fleet.tasks.edge.scheme import EXPLICIT_TLS_VERSION, tls_of_joining_worker
from tests.support.drivers.machine import MachineDriver


@pytest.mark.parametrize(
    ("others", "expected"),
    [
        ({}, True),
        ({"": False}, True),
        ({"10.0.0.1:7501": True}, True),
        ({"10.0.0.1:7501": False}, False),
        ({"10.0.0.1:7501": False, "10.0.0.2:7501": True}, True),
        ({"127.0.0.1:7501": False}, None),
    ],
)
def test_a_joining_worker_follows_the_others(others: dict[str, bool], expected: bool | None) -> None:
    """Not on loopback, and not during the upgrade, when plain HTTP may be nobody's choice."""
    driver = MachineDriver()
    driver.bootstrap()
    for number, (address, has_tls) in enumerate(others.items()):
        driver.add_worker(f"w{number}")
        instance = {"id": f"w{number}", "incarnation": "1", "app": "agent:app"}
        driver.accept(
            register_app={"app": {"instance": {**instance, "gateway_address": address, "gateway_tls": has_tls}}}
        )
    state = replace(driver.state, cluster_version=EXPLICIT_TLS_VERSION)
    assert tls_of_joining_worker(state, is_on_network=True) is expected
    assert tls_of_joining_worker(state, is_on_network=False) is None
    assert tls_of_joining_worker(replace(state, cluster_version=2), is_on_network=True) is None
