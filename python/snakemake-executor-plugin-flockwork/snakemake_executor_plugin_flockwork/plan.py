"""Turns a job of Snakemake into plain values, because only the scheduler's thread may use Snakemake's objects."""

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ._flockrun.types import SpecArgs
from .accesses import scope_of
from .resources import members_of, resources_of
from .runner import Manifest
from .sources import Sources, absolute, local_files


@dataclass
class Plan:
    name: str
    spec: SpecArgs
    inputs: set[Path]
    placeholders: set[Path]
    logs: set[Path]
    manifest: Manifest

    @property
    def products(self) -> list[Path]:
        return [Path(name) for name in self.manifest["products"]]


def has_flag(file: Any, *flags: str) -> bool:
    return any(file.flags.get(flag) for flag in flags)


def updated_outputs(job: Any) -> list[Any]:
    return [file for member in members_of(job) for file in member.output if has_flag(file, "update")]


def plan_of(job: Any, sources: Sources, arguments: list[str]) -> Plan:
    workflow = job.dag.workflow
    members = members_of(job)
    products = [file for member in members for file in member.products() if not file.is_storage]
    declared = [file for file in job.input if not file.is_storage and not has_flag(file, "sourcecache_entry")]
    inputs = sources.required | set(sources.travelling([*declared, *updated_outputs(job)]))
    checkpoint_outputs = [str(file) for file in workflow.checkpoints.created_output]
    placeholders = set(sources.travelling(checkpoint_outputs))
    input_counts: dict[str, list[int]] = {}
    for member in members:
        _ = member.params, member.resources  # their functions run at the first use, and may read files
        read, listed = sources.accessed(scope_of(member.name, member.wildcards_dict))
        inputs |= read | _code_of(member)
        placeholders |= listed
        input_counts.setdefault(member.name, []).append(len(member.input))
    manifest = Manifest(
        arguments=arguments,
        start_directory=workflow.workdir_init,
        working_directory=os.getcwd(),
        products=[str(path) for path in dict.fromkeys(sources.travelling(products))],
        inputs=[str(file) for file in job.input],
        absolute_inputs=[str(file) for file in declared if absolute(file) not in inputs],
        input_counts=input_counts,
        checkpoint_outputs=checkpoint_outputs,
        placeholders={},
    )
    wildcards = [] if job.is_group() else job.wildcards_dict.values()
    logs = set(sources.travelling(file for member in members for file in member.log if not file.is_storage))
    return Plan("-".join(map(str, [job.name, *wildcards])), resources_of(job), inputs, placeholders, logs, manifest)


def _code_of(job: Any) -> set[Path]:
    """Returns the script, the conda file and the files of `workflow.source_path`."""
    files = [file.flags["sourcecache_entry"] for file in job.input if has_flag(file, "sourcecache_entry")]
    if script := job.rule.script or job.rule.notebook:
        files.append(job.rule.basedir.join(job.format_wildcards(str(script))))
    if job.conda_env_spec and job.conda_env_spec.is_file:
        files.append(job.conda_env_spec.file)
    return local_files(files)
