"""Runs the jobs of Snakemake on a flockwork cluster without a shared disk: `snakemake --executor flockwork`.

| module | job |
|---|---|
| `executor` | answers Snakemake's scheduler |
| `accesses`, `sources` | find the files that a workflow needs without declaring them |
| `plan`, `resources` | translate a job of Snakemake, in the scheduler's thread |
| `volatile` | finds the values that may differ on a node |
| `unsent` | finds the files that a job names but does not get |
| `cluster`, `environment`, `transfers` | upload, submit, wait and fetch, in a background thread |
| `start.sh`, `runner` | run on the node |
"""

from snakemake_interface_executor_plugins.settings import CommonSettings

from .accesses import RECORDER
from .executor import Executor

__all__ = ["Executor", "common_settings"]

common_settings = CommonSettings(
    non_local_exec=True,
    implies_no_shared_fs=True,
    can_transfer_local_files=True,
    job_deploy_sources=False,
    pass_envvar_declarations_to_cmd=False,
    auto_deploy_default_storage_provider=False,
)

# Snakemake imports its plugins before it parses the Snakefile, but creates the executor afterwards.
RECORDER.start()
