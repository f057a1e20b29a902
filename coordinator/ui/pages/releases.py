"""Who deployed what and when, and which instances run it.

The masters answer the dashboard's own certificate, so they withhold nothing. The templates therefore show no release's
[llm] or whole hash to anybody, and an instance's error only to operators.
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
