"""Implements Snakemake's interface for executors. No job makes the scheduler wait for the network."""

import asyncio
import os
import shlex
import sys
from collections.abc import AsyncIterator
from importlib import metadata
from itertools import islice
from pathlib import Path
from typing import Any

from snakemake_interface_common.exceptions import WorkflowError
from snakemake_interface_executor_plugins.executors.base import SubmittedJobInfo
from snakemake_interface_executor_plugins.executors.remote import RemoteExecutor

from ._flockrun.background import event_loop, run
from ._flockrun.client import AsyncClient
from ._flockrun.errors import FlockworkError
from ._flockrun.project import _listed
from .cluster import CANCEL_SECONDS, Cluster, Outcome
from .environment import Environment
from .plan import Plan, plan_of, updated_outputs
from .resources import members_of, most_cpus
from .runner import INTERNALS, has_internal
from .sources import MAX_PLACEHOLDERS, Sources
from .temporary import TemporaryFiles
from .unsent import UnsentFiles

# How often Snakemake's thread looks for finished jobs, in seconds. It sends no request.
CHECK_INTERVAL = 0.05


class Executor(RemoteExecutor):  # type: ignore[misc]
    def __post_init__(self) -> None:
        self._client = AsyncClient()
        self._cluster: Cluster | None = None
        self._max_cpus = 0.0
        self._rules_with_misplaced_files: set[str] = set()
        self._rules_with_unsent_files: set[str] = set()
        if self.workflow.workflow_settings.cache is not None:
            raise WorkflowError("flockwork refuses --cache, because the nodes lack this machine's cache: leave it out")
        self._has_conda = self._deploys_with("conda")
        self._warn_of_missing_internals()
        can_keep_files = has_internal("dag:DAG.handle_temp") and has_internal("dag:DAG.is_needed_tempfile")
        if can_keep_files and not self.workflow.storage_settings.notemp:
            TemporaryFiles(self.dag).install()
        if self.workflow.remote_execution_settings.immediate_submit:
            raise WorkflowError("flockwork refuses --immediate-submit, because Snakemake must stay to fetch the files")
        remote_rules = [rule for rule in self.workflow.rules if not self.workflow.is_local(rule)]
        if rules := [rule.name for rule in remote_rules if getattr(rule, "container_img", None)]:
            refusal = f"flockwork does not provide the `container:` of these rules: {_listed(rules)}"
            if self._deploys_with("apptainer"):
                raise WorkflowError(f"{refusal}; use `--sdm conda`, or install their tools on the nodes")
            self.logger.warning(refusal)

    def run_job(self, job: Any) -> None:
        if self._cluster is None:
            self._cluster = self._connect()
        plan = plan_of(job, self._cluster.sources, self._arguments_of(job))
        # In Snakemake, `threads` is an upper limit, which a smaller machine lowers.
        if 0 < self._max_cpus < job.threads:
            plan.spec["cpus"] = self._max_cpus
            threads = min(int(self._max_cpus) or 1, self.workflow.resource_settings.max_threads or job.threads)
            plan.manifest["arguments"] += ["--max-threads", str(threads)]
        plan.spec["env"] = self.envvars()
        self.workflow.async_run(job.remove_existing_output())
        self._handle_unsent_files(job, plan, self._cluster.sources)
        running = asyncio.run_coroutine_threadsafe(self._cluster.run(plan), event_loop())
        self.report_job_submission(SubmittedJobInfo(job, aux={"running": running, "plan": plan}))

    async def check_active_jobs(self, active_jobs: list[SubmittedJobInfo]) -> AsyncIterator[SubmittedJobInfo]:
        for info in active_jobs:
            running = info.aux["running"]
            if not running.done():
                yield info
            elif not running.cancelled():
                self._report(info, running.result())

    async def sleep(self) -> None:
        await asyncio.sleep(CHECK_INTERVAL)

    def handle_job_success(self, job: Any) -> None:
        for member in members_of(job):
            if all(map(os.path.exists, member.protected_output)):
                self.dag.handle_protected(member)

    def handle_job_error(self, job: Any) -> None:
        for file in updated_outputs(job):
            self.workflow.persistence.restore_output(Path(file))

    def cancel_jobs(self, active_jobs: list[SubmittedJobInfo]) -> None:
        """Cancels all unfinished jobs. `active_jobs` lacks those that are being checked."""
        cluster, self._cluster = self._cluster, None
        if cluster is not None:
            try:
                run(cluster.close())
            except (FlockworkError, TimeoutError) as error:
                advice = f"end the jobs with `flockwork cancel --name '{cluster.prefix}*'`"
                self.logger.error(f"flockwork: {str(error) or 'no node answers'}; {advice}")
            else:
                if cluster.awaited_logs:
                    self.logger.info(f"flockwork: waiting up to {CANCEL_SECONDS} s for the logs of the cancelled jobs")
                    run(cluster.fetch_logs())
            if jobs := [f"{id[:12]} ({plan.name})" for id, plan in cluster.awaited_logs.items()]:
                advice = "`flockwork fetch ID` copies the files that a job has left into outputs/"
                self.logger.warning(f"flockwork: no `log:` has arrived from these jobs: {_listed(jobs)}; {advice}")

    def shutdown(self) -> None:
        self.cancel_jobs([])
        run(self._client.close())
        super().shutdown()

    def _deploys_with(self, name: str) -> bool:
        methods = self.workflow.deployment_settings.deployment_method
        return any(getattr(method, "name", method).lower() == name for method in methods)

    def _warn_of_missing_internals(self) -> None:
        for name, loss in INTERNALS.items():
            if not has_internal(name) and (self._has_conda or "conda" not in name):
                lack = f"Snakemake {metadata.version('snakemake')} lacks the internal `snakemake.{name}`"
                self.logger.warning(f"flockwork: {lack}, so {loss}. Update the plugin, or install `snakemake==9.27.*`.")

    def _connect(self) -> Cluster:
        """Runs at the first job, so that the sources include the files of `onstart`."""
        try:
            nodes = run(self._client._read("GET", "/v1/nodes"))["nodes"]
            sources = Sources(self.workflow, self.logger)
        except FlockworkError as error:
            raise WorkflowError(f"flockwork: {error}") from None
        self._max_cpus = most_cpus(nodes)
        precommand = self.workflow.remote_execution_settings.precommand or ""
        python = f"{sys.version_info.major}.{sys.version_info.minor}"
        command = ["bash", "plugin/start.sh", precommand, sys.executable, python, metadata.version("snakemake")]
        cluster = Cluster(self._client, sources, command, Environment(self._client, self.logger))
        self.logger.info(f"flockwork: `flockwork ps --name '{cluster.prefix}*'` lists the jobs")
        return cluster

    def _arguments_of(self, job: Any) -> list[str]:
        """Returns the arguments of Snakemake on the node. A later option replaces an earlier one."""
        workflow = self.workflow
        general = workflow.spawned_job_args_factory.general_args(executor_common_settings=self.common_settings)
        arguments = shlex.split(f"{self.get_job_args(job)} {general}")
        snakefile = str(workflow.main_snakefile)
        if os.path.exists(snakefile):
            snakefile = os.path.relpath(snakefile, workflow.workdir_init)
        arguments += ["--mode", self.get_exec_mode().item_to_choice(), "--snakefile", snakefile]
        if not job.is_group():
            arguments += ["--scheduler", "greedy"]  # one job needs no solver
            arguments += ["--notemp"]  # Snakemake here waits for each output, also for one that no job needs
        if workflow.overwrite_workdir:
            arguments += ["--directory", "."]
        if files := workflow.overwrite_configfiles:
            arguments += ["--configfiles", *(os.path.relpath(file, workflow.workdir_init) for file in files)]
        return arguments

    def _handle_unsent_files(self, job: Any, plan: Plan, sources: Sources) -> None:
        """A rule that scans a directory must not miss files, so it gets them or their placeholders."""
        for member in members_of(job):
            plan.inputs |= UnsentFiles(plan, sources).sendable_named_by(member)
            plan.inputs.update(UnsentFiles(plan, sources).earlier_results_named_by(member))
        unsent = UnsentFiles(plan, sources)
        for member in members_of(job):
            plan.placeholders.update(islice(unsent.paths_named_by(member), MAX_PLACEHOLDERS))
            if member.name not in self._rules_with_unsent_files and (names := unsent.named_by_rule(member)):
                self._rules_with_unsent_files.add(member.name)
                self.logger.warning(
                    f"flockwork: rule {member.name} names files that its node does not get: {_listed(names)}. "
                    "If it reads them, add them to its `input:`, or its result may be incomplete."
                )

    def _report(self, info: SubmittedJobInfo, outcome: Outcome) -> None:
        job = info.job
        info.external_jobid = outcome.job_id
        if not outcome.errors:
            if outcome.misplaced and job.name not in self._rules_with_misplaced_files:
                self._rules_with_misplaced_files.add(job.name)
                misplaced = f"undeclared files that cannot take their place: {_listed(outcome.misplaced)}"
                self.logger.warning(f"flockwork: rule {job.name} has written {misplaced}")
            self.report_job_success(info)
            return
        for error in outcome.errors:
            self.logger.error(f"flockwork: rule {job.name}: {error}")
        if cluster := self._cluster:
            output = "\n".join(error.partition("\n")[2] for error in outcome.errors)
            if names := UnsentFiles(info.aux["plan"], cluster.sources).named_by_failure(output):
                hint = f"these files exist here, but were not sent: {_listed(names)}"
                self.logger.error(f"flockwork: rule {job.name}: {hint}. If it reads them, add them to its `input:`.")
        # Snakemake deletes the outputs of a failed job, and restores those of `update()` only on a shared disk.
        for file in filter(os.path.exists, updated_outputs(job)):
            self.workflow.persistence.backup_output(Path(file))
        self.report_job_error(info)
