"""Convert Kubernetes CronJob manifests. The container's command becomes a process on a worker."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any

from coordinator.common.model.cron import CatchUpPolicy, CronJobSpec, OverlapPolicy, RetryPolicy
from coordinator.features.cron.importing.conversion import NO_TIMEOUT_S, Conversion

_OVERLAP = {"Allow": OverlapPolicy.ALLOW, "Forbid": OverlapPolicy.SKIP, "Replace": OverlapPolicy.CANCEL_PREVIOUS}
_FIELD_RANGES = ((0, 59), (0, 23), (1, 31), (1, 12), (0, 6))
_IRRELEVANT = {
    "dnsPolicy",
    "failedJobsHistoryLimit",
    "imagePullPolicy",
    "name",
    "restartPolicy",
    "schedulerName",
    "successfulJobsHistoryLimit",
    "terminationMessagePath",
    "terminationMessagePolicy",
}
"""Fields that the API server fills in and that do not change what a job does."""


def convert_manifests(documents: Iterable[Any], time_zone: str) -> Conversion:
    """Convert parsed manifests, including the lists that `kubectl get -o yaml` prints."""
    conversion = Conversion()
    manifests = [manifest for document in documents if document for manifest in _items(document)]
    for number, manifest in enumerate(manifests, start=1):
        location = f"manifest {number}"
        try:
            metadata = manifest["metadata"] or {}
            name = _require_string(metadata.get("name"), "metadata.name")
            namespace = metadata.get("namespace")
            location = f"{manifest['kind']} {f'{namespace}/' if namespace else ''}{name}"
            job, ignored = _convert(manifest, time_zone)
            conversion.add(location, job)
        except ValueError as error:
            conversion.skipped.append(f"{location}: {error}")
        except (KeyError, TypeError, AttributeError) as error:
            conversion.skipped.append(f"{location}: missing or invalid field ({error})")
        else:
            if ignored:
                conversion.warnings.append(f"{location}: the command runs on a worker without {', '.join(ignored)}")
    return conversion


def _items(document: Any) -> list[Any]:
    items = document.get("items") if isinstance(document, dict) else None
    return items if isinstance(items, list) else [document]


def _convert(manifest: Mapping[str, Any], time_zone: str) -> tuple[CronJobSpec, list[str]]:
    """Convert a CronJob manifest, and return the job and the names of the manifest's fields that were ignored.

    Raises ValueError if there is no equivalent job.
    """
    if manifest["kind"] != "CronJob":
        raise ValueError("not a CronJob")
    # Each field is removed as it is converted, so that whatever remains can be reported.
    cron = dict(manifest["spec"])
    job = dict(cron.pop("jobTemplate")["spec"])
    pod = dict(job.pop("template")["spec"])
    container, *sidecars = map(dict, pod.pop("containers"))
    if cron.get("suspend"):
        raise ValueError("it is suspended; remove spec.suspend to import it")
    if sidecars or pod.get("initContainers"):
        raise ValueError("it has several containers; combine them into one command")
    if not container.get("command"):
        raise ValueError("it runs the image's entrypoint; set the container's command")
    variables: dict[str, str] = {}
    references = []
    for variable in container.pop("env", []):
        if "valueFrom" in variable:
            references.append(f"the variable {variable['name']} (use secret_files)")
        else:
            value = _require_string(variable.get("value", ""), f"the value of {variable['name']}")
            variables[variable["name"]] = _expand(value, variables)
    words = [
        _require_string(word, f"{key}[{index}]")
        for key in ("command", "args")
        for index, word in enumerate(_require_list(container.pop(key, []), key))
    ]
    name, namespace = manifest["metadata"]["name"], manifest["metadata"].get("namespace", "default")
    deadline_s = cron.pop("startingDeadlineSeconds", None)
    retries = job.pop("backoffLimit", 6)
    if not isinstance(retries, int):
        raise ValueError("backoffLimit is not an integer; write it without quotes")
    spec = CronJobSpec(
        id=name if namespace == "default" else f"{namespace}-{name}",
        schedule=_convert_schedule(_require_string(cron.pop("schedule"), "spec.schedule")),
        time_zone=cron.pop("timeZone", time_zone),
        command=tuple(_expand(word, variables) for word in words),
        environment=tuple(sorted(variables.items())),
        working_directory=container.pop("workingDir", ""),
        timeout_s=job.pop("activeDeadlineSeconds", NO_TIMEOUT_S),
        overlap=_OVERLAP[cron.pop("concurrencyPolicy", "Allow")],
        catch_up=CatchUpPolicy.NONE if deadline_s else CatchUpPolicy.LATEST,
        start_deadline_s=deadline_s or 60.0,
        retry=RetryPolicy.ON_FAILURE,
        attempts_max=retries + 1,
        retry_backoff_s=10.0,
    )
    remaining = cron | job | pod | container
    return spec, [key for key, value in remaining.items() if value and key not in _IRRELEVANT] + references


def _require_list(value: object, field: str) -> list[object]:
    if not isinstance(value, list):
        raise ValueError(f"{field} is not a list; put it in brackets")
    return value


def _require_string(value: object, field: str) -> str:
    if value is None:
        raise ValueError(f"{field} is missing or null; give it a value")
    if not isinstance(value, str):
        raise ValueError(f"{field} is not a string; quote it")
    return value


def _expand(text: str, variables: Mapping[str, str]) -> str:
    """Replace $(NAME) and $$ as the kubelet does. Unknown names stay as they are."""
    return re.sub(r"\$\$|\$\((\w+)\)", lambda match: variables.get(match[1], match[0]) if match[1] else "$", text)


def _convert_schedule(schedule: str) -> str:
    """Rewrite step values such as `5/10` with explicit ranges, where Kubernetes and Debian's cron disagree."""
    fields = schedule.replace("?", "*").split()
    if len(fields) < 5:
        return schedule
    for index, (low, high) in enumerate(_FIELD_RANGES, start=-5):
        fields[index] = re.sub(r"(^|,)(\w+)/", rf"\1\2-{high}/", fields[index])
        if index in (-3, -1):  # For Kubernetes, */2 restricts the day, so either day field may match.
            fields[index] = re.sub(r"^\*/(?!1$)", f"{low}-{high}/", fields[index])
    return " ".join(fields)
