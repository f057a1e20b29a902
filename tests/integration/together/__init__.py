"""Everything at once: the example assistant on three machines, while load, releases and machines come and go.

site.py sets it up with the guides' commands: `serve` on three network hosts, a Consul server on each, HAProxy with
HTTPS, autoscaling, backups and alerts. Only the model, Telegram, Twilio and Slack are stand-ins. people.py talks to it
in Chromium, on Telegram and on the phone. campaign.py has the course of events, monitor.py what must hold
meanwhile, and checks.py what must hold afterwards.

Two settings are not the defaults:

- The app gives its pool three slots on each worker. All hosts share a few cores, so a load that filled their event
  loops would starve the masters too. `tools/bench scaling` covers a pool that grows for lack of CPU time.
- The pool may shrink after one minute instead of five, which halves the length of a run.
"""
