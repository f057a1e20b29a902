"""Act with the authority of whoever has signed in, and not with that of the dashboard's certificate."""

from __future__ import annotations

from copy import copy

from coordinator.api.v1.task_pb2 import TaskCredential
from coordinator.apps.residents.client import AsyncResidentsClient
from coordinator.apps.threads.client import AsyncThreadsClient
from coordinator.client import AsyncClusterClient
from coordinator.fleet.tasks.client import AsyncQueuesClient, AsyncTasksClient, open_router
from coordinator.ui.security import User


def client_for(user: User, cluster: AsyncClusterClient) -> AsyncClusterClient:
    """Return a view of the client whose calls about tasks and threads carry the user's token, as a gateway's do.

    A task's owner then checks that token's scope, and a signal has it as its sender. The masters take no tokens: their
    methods depend only on the role, which `Sessions.authorize` has checked.
    """
    credential = TaskCredential(token=user.secret)
    router = cluster.task_router.on_behalf_of(lambda: credential)
    connection = cluster._connection.sharing_only(open_router, router)
    view = copy(cluster)
    view.task_router = router
    view.tasks = AsyncTasksClient(connection)
    view.queues = AsyncQueuesClient(connection)
    view.threads = AsyncThreadsClient(connection)
    view.residents = AsyncResidentsClient(connection)
    return view
