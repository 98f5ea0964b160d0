"""Keeps a `temp()` output of a checkpoint for the jobs whose functions read it, because a node calls these again."""

from typing import Any

from .accesses import RECORDER, Scope, scope_of
from .resources import members_of
from .sources import absolute


class TemporaryFiles:
    def __init__(self, dag: Any) -> None:
        self._dag = dag
        # The files that Snakemake would have removed, with the jobs that have yet to read them.
        self._readers: dict[Any, set[Scope]] = {}
        self._is_needed_as_input = dag.is_needed_tempfile
        self._remove_inputs = dag.handle_temp

    def install(self) -> None:
        self._dag.is_needed_tempfile = self._is_needed
        self._dag.handle_temp = self._release

    async def _release(self, job: Any) -> None:
        """Removes the files that only this finished job has needed."""
        await self._remove_inputs(job)
        finished = {_scope_of(member) for member in members_of(job)}
        for file, readers in list(self._readers.items()):
            readers -= finished
            if not readers:
                del self._readers[file]
                await file.remove(remove_non_empty_dir=True)

    def _is_needed(self, producer: Any, file: Any, outside_of_group_job: Any = None) -> bool:
        if self._is_needed_as_input(producer, file, outside_of_group_job):
            return True
        if not producer.is_checkpoint or not self._dag.finished(producer):
            return False
        readers = RECORDER.readers(self._dag.workflow, absolute(file))
        readers &= {_scope_of(job) for job in self._dag.needrun_jobs() if not job.is_local}
        if readers:
            self._readers[file] = readers
        return bool(readers)


def _scope_of(job: Any) -> Scope:
    return scope_of(job.name, job.wildcards_dict)
