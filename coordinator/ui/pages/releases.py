"""Who deployed what and when, and which instances run it.

The dashboard calls the masters with its own operator certificate, so their responses are not redacted. The templates
therefore never show a release's [llm] settings or full hash, and show an instance's error only to operators.
"""

from __future__ import annotations

from coordinator.ui.routing import Context, PageRoute, View

LIST_RELEASES = "ReleaseService/ListReleases"


async def _releases(view: View) -> Context:
    return {
        "apps": await view.read(view.cluster.deployments.list),
        # An error can quote a variable, so it is only for those who may read the variables.
        "may_read_errors": view.user.may("ReleaseService/GetDeployment"),
    }


PAGES = [PageRoute("/releases", LIST_RELEASES, "releases.html", _releases)]
