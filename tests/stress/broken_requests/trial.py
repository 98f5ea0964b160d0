"""`Trial` runs one case with one broken request, and judges the bytes that have arrived."""

import json
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from cases import CASES, FILES, WORK
from local_cluster import TIMEOUT_SECONDS, LocalCluster
from relay import Fault, Relay

SUCCESS_WITH_FEW_COPIES = 6


class Trial:
    def __init__(self, cluster: LocalCluster, package: Path, name: str, fault: Fault | None, number: int) -> None:
        self.name = name
        self.case = CASES[name]
        self.relay = Relay(cluster.nodes[0]["http_addr"], cluster.nodes[-1]["http_addr"], fault, number)
        self.process: subprocess.Popen[bytes] | None = None
        self._cluster = cluster
        self._home = Path(tempfile.mkdtemp(dir=cluster.home))
        self._cwd = self._home / "cwd"
        self._cwd.mkdir()
        self._work = self._home / "work"
        self._work.write_text(WORK)
        self._work.chmod(0o755)
        (self._home / "runs").touch()
        (self._home / "flockwork").symlink_to(cluster.program)
        # Each trial has inputs of its own, so that it must send them.
        for path, text in {"1": "1 $WORK", "2": "2 $WORK", **FILES}.items():
            (self._cwd / path).write_text(text.replace("$WORK", str(self._work)))
        self._env = cluster.environment(HOME=str(self._home), PYTHON=sys.executable, PYTHONPATH=str(package))
        self._env["PATH"] = f"{self._home}:{self._env['PATH']}"

    def prepare(self) -> None:
        if self.case.before:
            submitted = self._run_directly(self.case.before)
            assert submitted.stdout, submitted.stderr
            self._env["ID"] = submitted.stdout.strip()

    def start(self) -> None:
        env = {**self._env, "FLOCKWORK_ADDR": self.relay.addresses}
        with (self._home / "stdout").open("w") as stdout, (self._home / "stderr").open("w") as stderr:
            command = self._shell(f"exec {self.case.command}")
            self.process = subprocess.Popen(
                command, cwd=self._cwd, env=env, stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr
            )

    def close(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()
        self.relay.close()

    def runs(self) -> list[int]:
        return sorted(map(int, (self._home / "runs").read_text().split()))

    def is_under_way(self) -> bool:
        """Whether all tasks have begun, or the fault or the lagging node may keep them from it."""
        is_disturbed = self.relay.broken_at is not None or self.relay.changed_node_at is not None
        return len(self.runs()) >= self.case.tasks or is_disturbed or self.has_ended()

    def has_ended_job(self) -> bool:
        """Whether the current node knows the end of the job that `prepare` has submitted, or of its flow."""
        job = json.loads(self._cluster.get(f"/v1/jobs/{self._env['ID']}"))
        if job.get("flow"):
            job = json.loads(self._cluster.get(f"/v1/jobs/{job['flow']}"))
        return job["state"] == "succeeded"

    def has_ended(self) -> bool:
        return self.process is not None and self.process.poll() is not None

    def judge(self) -> str | None:
        """Waits for the end, and returns a report if something is wrong. The cluster must be whole again."""
        problem = self._find_problem()
        if not problem:
            return None
        relay = self.relay
        fault = f"{relay.fault.value} at {relay.requests[relay.number - 1]}" if relay.broken_at else "no fault"
        details = [f"lagging node: {answer}" for answer in dict.fromkeys(relay.lagging_answers)]
        details += (self._home / "stderr").read_text().splitlines()[-4:]
        return "\n    ".join([f"{self.name}, request {relay.number}, {fault}: {problem}", *details])

    def _find_problem(self) -> str | None:
        try:
            code = self.process.wait(TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            return "the command does not end"
        printed = (self._home / "stdout").read_text()
        if code in (0, SUCCESS_WITH_FEW_COPIES):
            wrong = self._wrong_result(printed)
            return wrong and f"exit code {code}, but {wrong}"
        if not self.relay.broken_at or self.case.never_gives_up and self.runs():
            return f"exit code {code}"
        commands = self._advised_commands()
        if not commands:
            return f"exit code {code} without advice"
        self._cluster.wait_for_agreement()
        again = self._run_directly(" && ".join(commands))
        wrong = again.stderr if again.returncode else self._wrong_result(printed, again.stdout)
        return wrong and f"exit code {code}, and after {commands} {wrong}"

    def _advised_commands(self) -> list[str]:
        stderr = (self._home / "stderr").read_text()
        if not self.runs():
            return [self.case.command]
        hints = "\n".join(re.findall(r"hint: .*", stderr))
        commands = re.findall(r"`(flockwork (?:fetch|logs|wait|retry) [^`]+)`", hints)
        if not commands and "try again" in hints:
            return [self.case.command]
        return [command.replace(" DIR", " .") for command in dict.fromkeys(commands)]

    def _wrong_result(self, *outputs: str) -> str | None:
        for text in self.case.prints:
            if all(printed.count(text) != 1 for printed in outputs):
                return f"the output is {outputs[-1]!r}"
        for name, text in self.case.files.items():
            if not (self._cwd / name).exists() or (self._cwd / name).read_text() != text:
                return f"{name} is missing or wrong"
        if self.runs() != list(range(1, self.case.tasks + 1)):
            return f"these tasks have run: {self.runs()}"
        return None

    def _shell(self, line: str) -> list[str]:
        return ["sh", "-c", line.replace("$WORK", str(self._work))]

    def _run_directly(self, line: str) -> subprocess.CompletedProcess[str]:
        options = {"input": "", "capture_output": True, "text": True, "timeout": TIMEOUT_SECONDS}
        return subprocess.run(self._shell(line), cwd=self._cwd, env=self._env, check=False, **options)
