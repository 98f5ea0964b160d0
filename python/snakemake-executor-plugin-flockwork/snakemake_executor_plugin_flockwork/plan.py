"""Turns a job of Snakemake into plain values, because only the scheduler's thread may use Snakemake's objects."""

import contextlib
import os
import re
import uuid
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ._flockrun.types import SpecArgs
from .accesses import scope_of
from .resources import members_of, resources_of
from .runner import Manifest, key_of, param_labels, values_of
from .sources import Sources, absolute, local_files

PATH = re.compile(r"""/[^\s'",;]+""")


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

    def create_markers(self) -> None:
        markers = self.manifest["markers"]
        for output, marker in list(markers.items()):
            try:
                Path(marker).touch()
            except OSError:
                del markers[output]  # a shared disk can be read-only here

    def remove_markers(self) -> None:
        for marker in self.manifest["markers"].values():
            with contextlib.suppress(OSError):
                os.unlink(marker)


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
    for member in members:
        _ = member.params, member.resources  # their functions run at the first use, and may read files
        read, listed = sources.accessed(scope_of(member.name, member.wildcards_dict))
        inputs |= read | _code_of(member)
        placeholders |= listed
    manifest = Manifest(
        arguments=arguments,
        start_directory=workflow.workdir_init,
        working_directory=os.getcwd(),
        products=[str(path) for path in dict.fromkeys(sources.travelling(products))],
        inputs=[str(file) for file in job.input],
        absolute_inputs=[str(file) for file in declared if absolute(file) not in inputs],
        values={key_of(member): _stable_values(member, job, sources) for member in members},
        markers=_markers_of(job),
        checkpoint_outputs=checkpoint_outputs,
        placeholders={},
    )
    wildcards = [] if job.is_group() else job.wildcards_dict.values()
    logs = set(sources.travelling(file for member in members for file in member.log if not file.is_storage))
    return Plan("-".join(map(str, [job.name, *wildcards])), resources_of(job), inputs, placeholders, logs, manifest)


def _stable_values(member: Any, job: Any, sources: Sources) -> dict[str, str]:
    """Returns the values that the node must compute too."""
    values = values_of(member)
    # Within a group, a function can read an input that does not exist yet, or is outdated.
    if job.is_group() and not set(member.input) <= set(job.input):
        for label, is_function in zip(param_labels(member), map(callable, member.rule.params), strict=False):
            if is_function:
                del values[label]
    # The node has a copy in place of a link.
    links = {os.path.realpath(file): os.path.abspath(file) for file in member.input if not file.is_storage}
    links = {target: link for target, link in links.items() if target != link}
    return {
        label: PATH.sub(lambda path: links.get(path[0], path[0]), text)
        for label, text in values.items()
        if not sources.volatile.includes(member.rule, label)
    }


def _markers_of(job: Any) -> dict[str, str]:
    """Names a file on the disk of each absolute output. A node that sees this file shares the disk."""
    name = f".flockwork-{uuid.uuid4().hex}"
    markers = {}
    for member in members_of(job):
        for file in filter(None, [*member.output, member.benchmark]):
            stays_in_group = job.is_group() and has_flag(file, "temp", "pipe", "service") and file not in job.output
            if os.path.isabs(file) and not file.is_storage and not stays_in_group:
                markers[str(file)] = str(next(filter(os.path.isdir, Path(file).parents)) / name)
    return markers


def _code_of(job: Any) -> set[Path]:
    """Returns the script, the conda file and the files of `workflow.source_path`."""
    files = [file.flags["sourcecache_entry"] for file in job.input if has_flag(file, "sourcecache_entry")]
    if script := job.rule.script or job.rule.notebook:
        files.append(job.rule.basedir.join(job.format_wildcards(str(script))))
    if (conda := getattr(job, "conda_env_spec", None)) and conda.is_file:
        files.append(conda.file)
    return local_files(files)
