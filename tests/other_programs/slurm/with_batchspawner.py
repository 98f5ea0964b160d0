"""The Slurm spawner of JupyterHub starts a server as a job, watches it, and stops it. The server is a `sleep`."""

import asyncio
import os
import pwd
import shlex
import socket
import types

from batchspawner import SlurmSpawner
from jupyterhub.objects import Hub
from waiting import output, until_state


async def main() -> None:
    # The spawner gives `sbatch` the home directory of the account, and the cluster of this test is known in another.
    prefix = shlex.join(["env", f"HOME={os.environ['HOME']}", f"PATH={os.environ['PATH']}"])
    spawner = SlurmSpawner(
        db=types.SimpleNamespace(commit=lambda: None),
        user=types.SimpleNamespace(name=pwd.getpwuid(os.getuid()).pw_name, url="/user/ana/"),
        hub=Hub(ip="127.0.0.1"),
        exec_prefix=prefix,
        req_homedir=os.getcwd(),
        req_runtime="00:10:00",
        req_memory="100M",
        batchspawner_singleuser_cmd="sleep",
        cmd=["600"],
    )
    # A real server reports its port to the hub.
    spawner.mock_port = 8888
    host, _ = await spawner.start()
    job = spawner.job_id
    assert host == output("squeue", "-h", "-j", job, "-o", "%N"), host
    assert await spawner.poll() is None

    # A cluster that does not answer is no reason to give the server up.
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        spawner.exec_prefix = f"{prefix} FLOCKWORK_ADDR=127.0.0.1:{refusing.getsockname()[1]}"
        assert await spawner.poll() is None, spawner.job_status
    assert "Unable to contact" in spawner.job_status
    spawner.exec_prefix = prefix

    await spawner.stop()
    until_state(job, "CANCELLED")
    assert await spawner.poll() == 1


if __name__ == "__main__":
    asyncio.run(main())
