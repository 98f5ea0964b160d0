"""Translates the threads and resources of a rule into the fields of a spec."""

from typing import Any

from snakemake_interface_common.exceptions import WorkflowError

from ._flockrun.types import SpecArgs

# What Snakemake itself needs on the node, beside the rule.
OWN_MEMORY_MB = 250
START_SECONDS = 60

GPU_RESOURCES = "gpu", "gpus", "nvidia_gpu"
REFUSED_RESOURCES = "gpu_model", "gpu_manufacturer", "gres", "mpi"


def members_of(job: Any) -> list[Any]:
    """Returns the jobs of a group in their order, or else the job."""
    return list(job) if job.is_group() else [job]


def resources_of(job: Any) -> SpecArgs:
    for name in REFUSED_RESOURCES:
        if job.resources.get(name):
            allowed = "threads, mem, runtime and gpu"
            raise WorkflowError(f"rule {job.name}: flockwork cannot provide the resource `{name}`, only {allowed}")
    spec: SpecArgs = {}
    if job.threads:
        spec["cpus"] = job.threads
    if any(_declares_memory(member.rule) for member in members_of(job)) and (megabytes := _number(job, "mem_mb")):
        spec["memory"] = int((megabytes + OWN_MEMORY_MB) * 10**6)
    if minutes := _number(job, "runtime"):
        spec["timeout"] = 60 * minutes + START_SECONDS
    if gpus := max(_number(job, name) for name in GPU_RESOURCES):
        spec["gpus"] = gpus
    return spec


def most_cpus(nodes: list[Any]) -> float:
    """Returns the CPUs of the largest node that takes jobs, or 0."""
    workers = [node for node in nodes if node["state"] == "alive" and node["slots"]["total"]]
    return max((float(node["capacity"]["cpus"]) for node in workers), default=0)


def _number(job: Any, name: str) -> float:
    value = job.resources.get(name) or 0
    try:
        return float(value)
    except ValueError:
        raise WorkflowError(f"rule {job.name}: the resource `{name}` is `{value}`, and must be a number") from None


def _declares_memory(rule: Any) -> bool:
    """Snakemake guesses 1 GB for other rules. As a limit, that would kill rules which work on one machine."""
    guess = rule.resources.DEFAULTS["full"]["mem"]
    return any(name in ("mem", "mem_mb", "mem_mib") and value.raw != guess for name, value in rule.resources.items())
