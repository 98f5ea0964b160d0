"""Runs the tests that Snakemake offers for executors."""

import snakemake.common.tests


class TestFlockwork(snakemake.common.tests.TestWorkflowsLocalStorageBase):
    __test__ = True

    def get_executor(self):
        return "flockwork"

    def get_executor_settings(self):
        return None

    def get_assume_shared_fs(self):
        return False
