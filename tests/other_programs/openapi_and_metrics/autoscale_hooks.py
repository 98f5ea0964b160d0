"""Runs the scripts in examples/autoscale with a real cluster, and with stand-ins for `aws`, `squeue` and `sbatch`.

Usage: autoscale_hooks.py FLOCKWORK. FLOCKWORK_ADDR has the addresses of the nodes.
"""

import json
import os
import subprocess
import sys
import tempfile
import threading
import unittest
from pathlib import Path

TIMEOUT_SECONDS = 120

program = sys.argv.pop(1)
examples = Path(__file__).parents[3] / "examples" / "autoscale"

AWS = """
case $2 in
describe-auto-scaling-groups) echo "$CAPACITY" ;;
put-parameter) for last; do :; done; cat "${last#file://}" >>invites ;;
*) echo "$*" >>calls ;;
esac
"""
SBATCH = 'for last; do :; done; echo "$FLOCKWORK_JOIN $last" >>calls'


class Hooks(unittest.TestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.dir = Path(directory.name)
        (self.dir / "flockwork").symlink_to(program)
        self.environment = os.environ | dict.fromkeys(["HOME", "XDG_STATE_HOME", "TMPDIR"], directory.name)
        self.environment |= {"PATH": f"{self.dir}:{os.environ['PATH']}", "PERMANENT": "3", "GROUP": "workers"}
        for name, script in [("aws", AWS), ("sbatch", SBATCH), ("squeue", "echo 17")]:
            self.stand_in(name, script)

    def stand_in(self, name, script):
        (self.dir / name).write_text(f"#!/bin/sh\n{script}\n")
        (self.dir / name).chmod(0o755)

    def hook(self, name, nodes, **variables):
        return subprocess.run(["sh", examples / name, str(nodes)], cwd=self.dir, env=self.environment | variables,
                              capture_output=True, text=True, timeout=TIMEOUT_SECONDS)

    def lines(self, name):
        return (self.dir / name).read_text().splitlines() if (self.dir / name).exists() else []

    def test_failure_of_squeue_submits_nothing(self):
        self.stand_in("squeue", "exit 1")
        self.assertEqual((self.hook("slurm.sh", 6).returncode, self.lines("calls")), (1, []))

    def test_nodes_of_slurm_join_from_one_machine(self):
        result = self.hook("slurm.sh", 6)
        self.assertEqual(result.returncode, 0, result.stderr)
        addresses = set()
        for number, call in enumerate(self.lines("calls")):
            invite, script = call.split(" ", 1)
            variables = {"FLOCKWORK_JOIN": invite, "SLURM_JOB_ID": str(number), "FLOCKWORK_LOG": "warn"}
            # The settings of the cluster that `flockwork up` has started.
            variables |= {"FLOCKWORK_CLUSTER": "local", "FLOCKWORK_PROFILE": "local"}
            node = subprocess.Popen(["sh", "-c", f"{script} --docker off -o json"], env=self.environment | variables,
                                    stdout=subprocess.PIPE)
            watchdog = threading.Timer(TIMEOUT_SECONDS, node.kill)
            watchdog.start()
            for cleanup in (watchdog.cancel, node.communicate, node.terminate):
                self.addCleanup(cleanup)
            ready = json.loads(node.stdout.readline())
            addresses |= {ready["cluster_addr"], ready["http_addr"]}
        self.assertEqual(len(addresses), 4, "two nodes are missing, and each has two addresses")

    def test_unknown_group_of_aws_is_an_error(self):
        result = self.hook("aws.sh", 6, CAPACITY="None")
        self.assertEqual((result.returncode, self.lines("calls")), (1, []))
        self.assertIn("GROUP=workers", result.stderr)

    def test_group_of_aws_only_grows_and_its_invite_is_renewed(self):
        for capacity in "1", "5":
            self.assertEqual(self.hook("aws.sh", 6, CAPACITY=capacity).returncode, 0)
        self.assertEqual([call.split()[-2:] for call in self.lines("calls")], [["--desired-capacity", "3"]])
        os.utime(self.dir / "flockwork-aws" / "workers.renewed", (0, 0))
        self.assertEqual(self.hook("aws.sh", 6, CAPACITY="3").returncode, 0)
        first, second = self.lines("invites")
        self.assertTrue(first.startswith("fwi_") and second.startswith("fwi_") and first != second)


unittest.main()
