"""Run the further workers of a machine, and retire those that it no longer needs.

All workers accept from the same sockets for the gateway and the critical entrance, which they inherit. With
SO_REUSEPORT, any other process of the account could share a port unnoticed, macOS would not spread the connections, and
a busy worker would get as many as an idle.
"""

from __future__ import annotations

import asyncio
import os
import socket
from itertools import chain

import psutil

from coordinator.api import records
from coordinator.apps.dev.quickstart import check_ports
from coordinator.apps.serve.roster import FurtherWorker, default_worker_count, load_roster, resized, save_roster
from coordinator.cli.drain import DrainMonitor
from coordinator.client import ClusterClient
from coordinator.common.config.addresses import split_address
from coordinator.common.config.loader import worker_settings
from coordinator.common.config.machine_share import MachineShare
from coordinator.common.console.output import echo
from coordinator.common.model.errors import CoordinatorError, Refused
from coordinator.common.runtime.cgroups import read_cgroup_limits, usable_cores
from coordinator.common.runtime.endpoints import worker_endpoints
from coordinator.common.runtime.files import remove_tree
from coordinator.common.runtime.sockets import listen
from coordinator.local.daemons import Daemon
from coordinator.local.machine import Machine, MachineCluster

CAN_SHARE_SOCKETS = os.name == "posix"


def staying_worker_ids(machine: Machine, cluster: MachineCluster) -> list[str]:
    """Return the ids of the machine's workers that are not being removed, beginning with its first worker."""
    roster = load_roster(cluster.data_directory)
    return [machine.worker_id, *(each.id for each in roster if not each.is_retiring)]


def _wanted_count(machine: Machine) -> int:
    if not CAN_SHARE_SOCKETS:
        return 1
    limits = read_cgroup_limits()
    memory_bytes = min(limits.memory_bytes, psutil.virtual_memory().total)
    return machine.worker_count or default_worker_count(usable_cores(limits), memory_bytes)


class FurtherWorkers:
    """Starts and removes the workers that a machine runs beside its first. Call `prepare` before the first starts."""

    def __init__(self, machine: Machine, cluster: MachineCluster, client: ClusterClient) -> None:
        self._machine = machine
        self._cluster = cluster
        self._client = client
        self._roster = load_roster(cluster.data_directory)
        self._sockets: dict[str, list[socket.socket]] = {"gateway": [], "critical": []}
        self._started: set[str] = set()
        self._drains: dict[str, DrainMonitor] = {}
        self._refusals: dict[str, str] = {}

    @property
    def daemons(self) -> list[Daemon]:
        """The processes of the additional workers that have been started."""
        return [self._cluster.process(each.id) for each in self._roster if each.id in self._started]

    def prepare(self) -> None:
        """Resize and save the list of workers, bind the shared gateway socket, and set each worker's `--share` option.

        Raises CoordinatorError or OSError.
        """
        first = worker_settings(self._cluster.config, self._machine.worker_id)
        worker_count = _wanted_count(self._machine)
        roster = resized(self._roster, worker_count, first.id)
        if not roster:
            return
        for worker in roster:
            check_ports(MachineShare(first.id, worker.port_offset, worker_count).settings(worker.id, first))
        if roster != self._roster:
            save_roster(self._cluster.data_directory, roster)
            self._roster = roster

        # The workers call listen(), so connections are refused until one of them can answer.
        endpoints = worker_endpoints(first, self._cluster.config.masters)
        for kind in self._sockets.keys() & endpoints.keys():
            self._sockets[kind] = asyncio.run(listen(*split_address(endpoints[kind].bind)))

        first_daemon = self._cluster.process(first.id)
        arguments = first_daemon.arguments
        for worker in [FurtherWorker(first.id, port_offset=0), *roster]:
            share = MachineShare(first.id, worker.port_offset, worker_count)
            if not worker.is_retiring:
                share.gateway_descriptors.extend(each.fileno() for each in self._sockets["gateway"])
                share.critical_descriptors.extend(each.fileno() for each in self._sockets["critical"])
            daemon = self._cluster.prepare_worker(worker.id)
            daemon.arguments = (*arguments, "--share", share.encode())
            daemon.environment = first_daemon.environment
            daemon.descriptors = [*share.gateway_descriptors, *share.critical_descriptors]

    def start(self) -> None:
        """Start the workers that have not been started."""
        for worker in self._roster:
            if worker.id not in self._started:
                self._cluster.process(worker.id).start()
                self._started.add(worker.id)

    def retire(self) -> None:
        """Advance the removal of each retiring worker by one step: drain it, stop it, or unregister and delete it."""
        for worker in [each for each in self._roster if each.is_retiring]:
            try:
                self._retire(worker.id)
            except (Refused, OSError) as error:
                if self._refusals.get(worker.id) != str(error):
                    self._refusals[worker.id] = str(error)
                    echo(f"{worker.id} cannot retire yet: {error}", err=True)
            except CoordinatorError:
                return  # There is no leader now.

    def _retire(self, worker_id: str) -> None:
        daemon = self._cluster.process(worker_id)
        is_running = daemon.process_id is not None
        view = self._find(worker_id)
        if view is None:
            daemon.stop()
            if self._find(worker_id) is None:  # It may have registered just before it stopped.
                self._forget(worker_id)
        elif view.replicas and not is_running:
            daemon.start()
        elif is_running and not view.node.drain_requested:
            self._client.nodes.drain(worker_id)
        elif is_running:
            drain = self._drains.setdefault(worker_id, DrainMonitor(self._client, worker_id))
            if drain.left() is None and self._is_all_replicated():
                daemon.stop()
        elif view.node.state in ("down", "left") and self._is_all_replicated():
            self._client.nodes.remove(worker_id)
            self._delete_files(worker_id)
            self._forget(worker_id)

    def _find(self, worker_id: str) -> records.NodeView | None:
        return next((view for view in self._client.nodes.list().nodes if view.node.id == worker_id), None)

    def _is_all_replicated(self) -> bool:
        """Return whether all shards are up and fully replicated. Until then, recovery may need a stale replica."""
        status = self._client.status()
        return not status.shards_unavailable and not status.shards_short_of_replicas

    def _delete_files(self, worker_id: str) -> None:
        """Delete a removed worker's data, app and release directories, which erasing a user would no longer reach."""
        data_directory = self._cluster.data_directory
        for path in [data_directory / worker_id, *data_directory.glob(f"*/{worker_id}")]:
            remove_tree(path)

    def _forget(self, worker_id: str) -> None:
        roster = [each for each in self._roster if each.id != worker_id]
        save_roster(self._cluster.data_directory, roster)
        self._roster = roster
        echo(f"{worker_id} has retired")

    def release_gateway(self) -> None:
        """Close this process's copies of the gateway sockets, so that the port closes when the last worker exits.

        Otherwise callers would wait for a machine that has stopped.
        """
        for each in chain(*self._sockets.values()):
            each.close()
