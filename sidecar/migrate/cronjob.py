"""Converts Kubernetes CronJobs to jobs. The command, arguments and environment become the payload for a worker."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from sidecar.files import formats, job_yaml, yaml_nodes
from sidecar.files.errors import FileError
from sidecar.files.yaml_nodes import YamlError
from sidecar.migrate import duplicate_keys
from sidecar.migrate.imported import Imported, Report, is_secret, set_schedule, valid_name
from sidecar.migrate.worker_line import SHELL_NAME, ContainerVariables

if TYPE_CHECKING:
    from tenure.v1 import job_pb2

UNLIKE_KUBERNETES = (
    "a run is a process that a worker starts, not a pod. Without activeDeadlineSeconds, it is stopped after 7 days",
    "the exit statuses 64, 65, 78, 126 and 127 are not retried, and 79 defers the run",
)
# The defaults of Kubernetes.
BACKOFF_LIMIT = 6
BACKOFF_FIRST_MS = 10_000
BACKOFF_MAX_MS = 360_000
GRACE_S = 30
TIMEOUT_MAX_S = 7 * 86_400  # the longest timeout of a job, also for work that had no time limit
CONCURRENT_MAX = 10
LABELS_MAX = 16
LABEL_BYTES_MAX = 128
DEADLINE_MAX_S = 31 * 86_400
GRACE_MAX_S = 600
ATTEMPTS_MAX = 100
_ZONE = re.compile(r"(?:CRON_)?TZ=(\S+)\s+(.*)", re.DOTALL)

# The keys of each object that are either imported or irrelevant here.
OF_SPEC = {
    "schedule", "timeZone", "concurrencyPolicy", "suspend", "startingDeadlineSeconds", "jobTemplate",
    "successfulJobsHistoryLimit", "failedJobsHistoryLimit",
}  # fmt: skip
OF_JOB = {"backoffLimit", "activeDeadlineSeconds", "suspend", "template", "ttlSecondsAfterFinished"}
OF_POD = {
    "containers", "restartPolicy", "activeDeadlineSeconds", "terminationGracePeriodSeconds", "schedulerName",
    "dnsPolicy",
}  # fmt: skip
OF_CONTAINER = {
    "name", "image", "command", "args", "env", "workingDir", "imagePullPolicy", "terminationMessagePath",
    "terminationMessagePolicy",
}  # fmt: skip
# The keys of a pod or a container that the worker's surroundings must provide. Any other key is not carried over.
SURROUNDINGS = re.compile(
    r"envFrom|volume(s|Mounts|Devices)|resources|resourceClaims|resizePolicy|overhead|securityContext|ports|tty|os"
    r"|serviceAccount(Name)?|automountServiceAccountToken|imagePullSecrets|node(Selector|Name)|affinity|tolerations"
    r"|topologySpreadConstraints|priority(ClassName)?|preemptionPolicy|runtimeClassName|shareProcessNamespace|subdomain"
    r"|host(Network|PID|IPC|Users|Aliases|name)|setHostnameAsFQDN|dnsConfig|enableServiceLinks|readiness(Probe|Gates)"
)
# The settings of a Job that describe one pod at a time, like a run.
SINGLE = {"parallelism": 1, "completions": 1, "completionMode": "NonIndexed"}
# The spellings of false in YAML 1.1, which is the version that Kubernetes reads.
FALSE = {"false", "no", "off", "n"}
# The first and last value of day-of-month and day-of-week.
DAYS = ("1", "31")
WEEKDAYS = ("0", "6")
HELM = "if it is a template, render it first: helm template CHART | tenure job import cronjob - ..."


def read(
    content: bytes, file: str, tenant: str, owner: str, runbook_url: str, zone: str, report: Report
) -> list[Imported]:
    """Convert the CronJobs in a file to jobs. Raise FileError if the file cannot be parsed."""
    nodes, errors = formats.documents(content, file)
    unused = duplicate_keys.find_unused(nodes, errors)
    if fatal := [error for error in errors if error not in unused]:
        details = "\n  ".join(f"{file}:{error.line}: {error}" for error in fatal)
        todo = HELM if b"{{" in content else ""  # probably a Helm template that was not rendered
        raise FileError(f"it cannot be read\n  {details}", reason="IMPORT", todo=todo)
    for error in errors:
        report.note(f"{file}:{error.line}", f"{error}; the import does not use it")

    found = []
    for node in nodes:
        try:
            objects = list(objects_of(yaml_nodes.value(node), report, f"{file}:{node.line}"))
        except YamlError as error:
            raise FileError(f"{file}:{error.line}: {error}", reason="IMPORT") from error
        for each in objects:
            metadata = as_mapping(each.get("metadata"))
            name = "/".join(str(metadata[key]) for key in ("namespace", "name") if metadata.get(key))
            job = convert_cronjob(each, f"{file}: {name or 'a CronJob without a name'}", tenant, zone, report)
            job.definition.spec.owner = owner
            job.definition.spec.runbook_url = runbook_url
            found.append(job)
    if found:
        report.differ(*UNLIKE_KUBERNETES)
    return found


def objects_of(value: Any, report: Report, place: str) -> Iterator[Mapping[str, Any]]:
    """Yield the CronJobs in a YAML document, including those inside lists."""
    if not isinstance(value, dict):
        report.lose(place, "a document that is not a Kubernetes object")
        return
    kind = value.get("kind")
    if kind == "CronJob":
        yield value
    elif kind in ("List", "CronJobList"):
        for item in as_sequence(value.get("items")):
            # The items of a CronJobList may omit their kind.
            if kind == "CronJobList" and isinstance(item, dict):
                item = item | {"kind": "CronJob"}
            yield from objects_of(item, report, place)
    else:
        # Other objects, such as a ConfigMap or a Deployment, stay in Kubernetes and lose nothing.
        may_be_job = not kind or re.search("(?i)job|cron", str(kind)) or "schedule" in as_mapping(value.get("spec"))
        tell = report.lose if may_be_job else report.note
        tell(place, f"a {kind or 'document without a kind'}: only CronJob and lists of them are read")


def as_mapping(value: Any) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def as_sequence(value: Any) -> list[Any]:
    return value if isinstance(value, list) else []


def convert_cronjob(value: Mapping[str, Any], place: str, tenant: str, zone: str, report: Report) -> Imported:
    """Convert one CronJob, and report the keys that are not carried over. ``place`` names it in the report."""
    from tenure.v1 import job_pb2

    metadata = as_mapping(value.get("metadata"))
    spec = as_mapping(value.get("spec"))
    definition = job_pb2.JobDefinition(tenant=tenant, name=valid_name(str(metadata.get("name") or "cronjob")))
    job = Imported(definition, place, [f"from {place}"])
    job_template = as_mapping(spec.get("jobTemplate"))
    job_spec = as_mapping(job_template.get("spec"))
    pod_template = as_mapping(job_spec.get("template"))
    pod = as_mapping(pod_template.get("spec"))

    report_unknown_keys(value, {"apiVersion", "kind", "metadata", "spec", "status"}, "the CronJob", place, report)
    report_unknown_keys(spec, OF_SPEC, "spec", place, report)
    for where, holder in (("spec.jobTemplate", job_template), ("spec.jobTemplate.spec.template", pod_template)):
        report_unknown_keys(holder, {"metadata", "spec"}, where, place, report)
    single = {key for key, usual in SINGLE.items() if job_spec.get(key) == usual}
    report_unknown_keys(job_spec, OF_JOB | single, "spec.jobTemplate.spec", place, report)
    # A pod's labels and annotations may select its network policy, its cloud role or a proxy.
    needs = [key for key in ("labels", "annotations") if as_mapping(pod_template.get("metadata")).get(key)]
    for holder in (pod, *as_sequence(pod.get("containers"))[:1]):
        needs += [key for key, setting in as_mapping(holder).items() if setting and SURROUNDINGS.fullmatch(str(key))]
    if needs:
        report.note(place, f"the worker must have the pod's {', '.join(dict.fromkeys(needs))}")
    report_unknown_keys(pod, OF_POD, "spec.jobTemplate.spec.template.spec", place, report)

    import_labels(definition.spec, metadata, place, report)
    import_schedule(definition.spec.schedule, spec, zone, place, report)
    import_policies(job, spec, report)
    import_attempts(definition.spec, job_spec, pod, place, report)
    import_payload(job, pod, report)
    if cause := find_suspension(spec, job_spec):
        turn_off(job, cause, report)
    return job


def report_unknown_keys(value: Mapping[str, Any], known: set[str], where: str, place: str, report: Report) -> None:
    for key in value:
        is_for_worker = known in (OF_POD, OF_CONTAINER) and SURROUNDINGS.fullmatch(str(key))
        if key not in known and not is_for_worker and value[key] not in (None, {}, []):
            report.lose(place, f"{where}.{key}")


def import_labels(spec: job_pb2.JobSpec, metadata: Mapping[str, Any], place: str, report: Report) -> None:
    every = {str(key): str(text) for key, text in as_mapping(metadata.get("labels")).items()}
    if metadata.get("namespace"):
        every["namespace"] = str(metadata["namespace"])
    for key, text in every.items():
        if (
            len(spec.labels) >= LABELS_MAX
            or len(key.encode()) > LABEL_BYTES_MAX
            or len(text.encode()) > LABEL_BYTES_MAX
        ):
            report.note(place, f"label {key} is omitted: there are at most {LABELS_MAX}, of {LABEL_BYTES_MAX} bytes")
        else:
            spec.labels[key] = text


def import_schedule(target: job_pb2.Schedule, spec: Mapping[str, Any], zone: str, place: str, report: Report) -> None:
    """Fill in ``target``. Its zone is the CronJob's timeZone, else a TZ= prefix of its schedule, else ``zone``."""
    from tenure.v1 import job_pb2

    text = str(spec.get("schedule") or "").strip()
    zone_prefix = _ZONE.fullmatch(text)
    if zone_prefix is not None:
        zone = zone_prefix[1]
        text = zone_prefix[2]
    zone = str(spec.get("timeZone") or zone)

    # Kubernetes accepts "?" as another spelling of "*".
    set_schedule(target, " ".join(text.replace("?", "*").split()), zone, place, report)
    if target.HasField("cron"):
        converted = convert_day_fields(target.cron)
        if converted != target.cron:
            report.note(place, f"{target.cron!r} matches either day field in Kubernetes, so it becomes {converted!r}")
            target.cron = converted
        if target.zone not in ("UTC", "Etc/UTC"):
            # Match how Kubernetes handles clock changes. It skips a local time that does not exist, and runs the job
            # twice if the local time occurs twice.
            target.dst_policy = job_pb2.DST_POLICY_TWICE


def convert_day_fields(cron: str) -> str:
    """Rewrite the day fields of a Kubernetes schedule so that they match the same days in Tenure.

    Kubernetes does not treat '*/2' as a wildcard, so combined with a weekday it means every second day OR that weekday.
    In Tenure, as in cron, it means every second day AND that weekday.
    """
    fields = cron.split()
    if len(fields) != 5:
        return cron
    minute, hour, day, month, weekday = fields
    plain_day = normalize_day_field(day, *DAYS)
    plain_weekday = normalize_day_field(weekday, *WEEKDAYS)
    if "*" not in (plain_day, plain_weekday):
        return f"{minute} {hour} {plain_day} {month} {plain_weekday}"
    # If one day field matches all days, Kubernetes and Tenure both use only the other field, which needs no rewrite.
    # Tenure recognizes such a field only by its leading "*".
    if plain_day == "*" and not day.startswith("*"):
        day = "*"
    if plain_weekday == "*" and not weekday.startswith("*"):
        weekday = "*"
    return f"{minute} {hour} {day} {month} {weekday}"


def normalize_day_field(field: str, first: str, last: str) -> str:
    """Return '*' if Kubernetes treats the field as all days. Otherwise replace each '*' with the explicit range."""
    parts = field.split(",")
    if any(part in ("*", "*/1") for part in parts):
        return "*"
    return ",".join(re.sub(r"\A\*(?=/)", f"{first}-{last}", part) for part in parts)


def import_policies(job: Imported, spec: Mapping[str, Any], report: Report) -> None:
    """Set the overlap policy, the misfire policy and the starting deadline to match Kubernetes."""
    from tenure.v1 import job_pb2

    target = job.definition.spec
    place = job.place
    _import_overlap_policy(job, spec, report)

    target.misfire_policy = job_pb2.MISFIRE_POLICY_LATEST
    deadline_s = read_integer(spec, "startingDeadlineSeconds", place, report)
    # Without a starting deadline, Kubernetes starts the latest missed occurrence however late it is. The closest match
    # is Tenure's longest deadline.
    deadline_s = DEADLINE_MAX_S if deadline_s is None else deadline_s
    deadline_s = clamp(deadline_s, 1, DEADLINE_MAX_S, "startingDeadlineSeconds", place, report)
    target.starting_deadline_ms = target.catch_up_window_ms = deadline_s * 1_000


def _import_overlap_policy(job: Imported, spec: Mapping[str, Any], report: Report) -> None:
    from tenure.v1 import job_pb2

    target = job.definition.spec
    concurrency = str(spec.get("concurrencyPolicy") or "Allow")
    if concurrency == "Allow":
        target.overlap_policy = job_pb2.OVERLAP_POLICY_ALLOW
        target.concurrent_max = CONCURRENT_MAX
        job.worker_options += f" --slots {CONCURRENT_MAX}"
        report.note(job.place, f"concurrencyPolicy Allow: up to {CONCURRENT_MAX} at once")
    elif concurrency == "Replace":
        target.overlap_policy = job_pb2.OVERLAP_POLICY_CANCEL_RUNNING
    else:
        # With concurrencyPolicy Forbid, Kubernetes delays an occurrence that is due during a run until that run ends.
        # The matching policy is therefore buffer_one, not skip.
        target.overlap_policy = job_pb2.OVERLAP_POLICY_BUFFER_ONE
        if concurrency != "Forbid":
            report.lose(job.place, f"concurrencyPolicy {concurrency!r} is not known; Forbid is used instead")


def find_suspension(spec: Mapping[str, Any], template: Mapping[str, Any]) -> str:
    """Return the setting that keeps the CronJob from starting pods, or "" if it has none."""
    for where, holder in (("", spec), ("jobTemplate.spec.", template)):
        value = holder.get("suspend")
        # An unclear value, such as a variable that was not substituted, must not turn a job on.
        if value is not None and str(value).lower() not in FALSE:
            return f"{where}suspend: {text_of(value)}"
    for key in ("parallelism", "completions"):
        if template.get(key) == 0:
            return f"jobTemplate.spec.{key}: 0"
    return ""


def turn_off(job: Imported, cause: str, report: Report) -> None:
    """Make the job manual. Save its old schedule in its description, which survives an export, unlike a comment."""
    spec = job.definition.spec
    schedule = json.dumps(job_yaml.schedule_fields(spec.schedule))
    spec.schedule.Clear()
    spec.schedule.manual.SetInParent()
    spec.description = f"Suspended in Kubernetes. To turn it on, set schedule: {schedule}"
    report.note(job.place, f"{cause}: its schedule is 'manual', so it is never due. Its description has the old one")


def import_attempts(
    target: job_pb2.JobSpec, template: Mapping[str, Any], pod: Mapping[str, Any], place: str, report: Report
) -> None:
    """Set the retries, the timeout and the grace period from the specs of the Job (``template``) and the pod."""
    limit = read_integer(template, "backoffLimit", place, report)
    # backoffLimit counts only the retries, and attempts_max also the first attempt.
    wanted = (BACKOFF_LIMIT if limit is None else limit) + 1
    target.retry.attempts_max = clamp(wanted, 1, ATTEMPTS_MAX, "backoffLimit + 1", place, report)
    target.retry.initial_ms = BACKOFF_FIRST_MS
    target.retry.max_ms = BACKOFF_MAX_MS

    # Prefer the pod's deadline, because it limits one attempt, as a timeout does.
    pod_deadline = read_integer(pod, "activeDeadlineSeconds", place, report)
    job_deadline = read_integer(template, "activeDeadlineSeconds", place, report)
    seconds = pod_deadline if pod_deadline is not None else job_deadline
    if job_deadline is not None and (wanted > 1 or seconds != job_deadline):
        report.lose(place, "activeDeadlineSeconds for all attempts together: timeout is for each. Set it on the pod")
    seconds = TIMEOUT_MAX_S if seconds is None else seconds
    target.timeout_ms = clamp(seconds, 1, TIMEOUT_MAX_S, "activeDeadlineSeconds", place, report) * 1_000

    grace = read_integer(pod, "terminationGracePeriodSeconds", place, report)
    grace = GRACE_S if grace is None else grace
    target.interrupt_grace_ms = clamp(grace, 0, GRACE_MAX_S, "terminationGracePeriodSeconds", place, report) * 1_000


def read_integer(value: Mapping[str, Any], key: str, place: str, report: Report) -> int | None:
    found = value.get(key)
    if found is None:
        return None
    if isinstance(found, int) and not isinstance(found, bool):
        return found
    report.lose(place, f"{key}: {found!r} is not a whole number")
    return None


def clamp(value: int, least: int, most: int, key: str, place: str, report: Report) -> int:
    if not least <= value <= most:
        report.lose(place, f"{key} of {value}: the range is {least} to {most}; the nearest value is used")
    return min(max(value, least), most)


def import_payload(job: Imported, pod: Mapping[str, Any], report: Report) -> None:
    """Build the job's payload and worker command from the pod's first container."""
    from sidecar.files.job_files import compact_json

    place = job.place
    containers = [each for each in as_sequence(pod.get("containers")) if isinstance(each, dict)]
    if not containers:
        report.lose(place, "it has no container, so there is no command")
        return
    for other in containers[1:]:
        report.lose(place, f"container {other.get('name')}: only the first one is carried over")
    first = containers[0]
    report_unknown_keys(first, OF_CONTAINER, "containers[0]", place, report)

    for key in ("command", "args", "env"):
        if not isinstance(first.get(key) or [], list):
            report.lose(place, f"containers[0].{key}, which is not a list")
    variables = _read_environment(first, place, report)

    payload: dict[str, Any] = {key: first[key] for key in ("image", "command", "args", "workingDir") if first.get(key)}
    if public := {name: value for name, value in variables.literals.items() if not is_secret(name, value)}:
        payload["env"] = public
    if secrets := ", ".join(sorted(variables.literals.keys() - public.keys())):
        report.note(
            place, f"the worker command sets {secrets}. 'ps' shows that, so move it to the worker's environment"
        )
    job.definition.spec.payload = compact_json(payload)
    report.note(place, f"the worker must have the contents of the image {first.get('image')}")

    command = [text_of(word) for word in as_sequence(first.get("command"))]
    if not command:
        command = ["ENTRYPOINT"]
        report.note(place, "it names no command: replace ENTRYPOINT in the printed worker command with the image's")
    command += [text_of(word) for word in as_sequence(first.get("args"))]
    job.command = variables.build_command(command, str(first.get("workingDir") or ""))
    for name in dict.fromkeys(variables.undefined):
        if SHELL_NAME.fullmatch(name):
            report.note(place, f"$({name}) is the worker's variable {name}. If the worker has none, it stays as text")
        elif first.get("envFrom") and re.fullmatch(r"[\w.-]+", name):
            report.lose(place, f"$({name}), if envFrom supplied it: a shell cannot read a variable of that name")


def _read_environment(container: Mapping[str, Any], place: str, report: Report) -> ContainerVariables:
    """Define the container's variables in order, because a value can refer only to earlier ones."""
    entries = [(str(each.get("name") or ""), each) for each in map(as_mapping, as_sequence(container.get("env")))]
    # envFrom may supply a name before its entry does. For a valueFrom, the worker has only the entry's value.
    reserved = {name for name, each in entries if each.get("valueFrom") or not container.get("envFrom")}
    variables = ContainerVariables(reserved)
    for name, each in entries:
        sources = as_mapping(each.get("valueFrom")).values()
        if sources and SHELL_NAME.fullmatch(name):
            variables.inherit(name, optional=any(as_mapping(source).get("optional") is True for source in sources))
            report.note(place, f"the worker must have the variable {name}, from a secret, a config map or the pod")
        elif sources or not name:
            report.lose(place, f"env {name!r}: a shell cannot pass on a variable of that name")
        else:
            variables.define(name, text_of(each.get("value")))
    return variables


def text_of(value: Any) -> str:
    """Return a value as text in its YAML spelling, such as true rather than True. Null is empty."""
    if value is None:
        return ""
    return value if isinstance(value, str) else json.dumps(value)
