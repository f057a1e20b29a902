"""Everything at once: the example assistant on three machines, while load, releases and machines come and go.

site.py sets it up with the guides' commands: `serve` on three network hosts, a Consul server on each, HAProxy with
HTTPS, autoscaling, backups and alerts. Only the model, Telegram, Twilio and Slack are stand-ins. people.py talks to it
in Chromium, on Telegram and on the phone. campaign.py has the course of events, monitor.py what must hold
meanwhile, and checks.py what must hold afterwards.

The load takes the course of the chat scenario in `tools/bench scaling`: it rises, stays through a deployment, and
falls. The pool may have four instances, and otherwise scales by the defaults. The app gives it three slots on each
worker: all hosts share a few cores, and the autoscaler adds no instance to a machine whose cores are busy, so here the
pool must run out of slots before it runs out of CPU time. The benchmark covers the other case.

Two shorter campaigns share instances.py: test_booking_agent.py for the guard, approvals and control messages, and
test_graph_questions.py for LangGraph's interrupts.
"""
