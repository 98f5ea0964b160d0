"""Uses a cluster through the client that openapi-python-client generated from /openapi.json.

Usage: client.py HOST:PORT... with the HTTP addresses of all nodes of an idle cluster.
"""

import re
import sys

from flockwork_client import Client
from flockwork_client.api.health import get_metrics
from flockwork_client.api.jobs import get_job, get_job_logs, list_jobs, submit_jobs, wait_for_job
from flockwork_client.api.nodes import list_nodes
from flockwork_client.models import BulkView, ErrorBody, JobState, JobView, SubmittedView
from flockwork_client.models.spec import Spec

clients = [Client(base_url=f"http://{address}", raise_on_unexpected_status=True) for address in sys.argv[1:]]
client = clients[0]


def wait(job_id):
    """Returns the job when it has ended."""
    while True:
        job = wait_for_job.sync(job_id, client=client, timeout="30s")
        assert isinstance(job, JobView), job
        if job.state not in (JobState.PENDING, JobState.RUNNING):
            return job


def counted(pattern):
    """The sum of a metric over all nodes. A job counts on one of them."""
    texts = [get_metrics.sync(client=each) for each in clients]
    return sum(float(value) for text in texts for value in re.findall(f"^{pattern} (.*)$", text, re.MULTILINE))


# One job: submitted, awaited and read.
submitted = submit_jobs.sync(client=client, body=Spec(command=["sh", "-c", "echo hello; exit 3"], name="first"))
assert isinstance(submitted, SubmittedView) and not submitted.existed, submitted
assert wait(submitted.id).state == JobState.FAILED
job = get_job.sync(submitted.id, client=client)
assert isinstance(job, JobView) and (job.name, job.exit_code) == ("first", 3), job
assert [attempt.number for attempt in job.attempts] == [1], job.attempts
assert get_job_logs.sync(submitted.id, client=client) == "hello\n"

# Several jobs with one request, one of them with an error.
specs = [Spec(command=["true"]), Spec(command=["true"], retries=1), Spec(command=[])]
several = submit_jobs.sync(client=client, body=specs)
assert isinstance(several, BulkView) and len(several.jobs) == 3, several
assert several.jobs[2].error.field == "command", several
assert all(wait(each.id).state == JobState.SUCCEEDED for each in several.jobs[:2])
assert len(list_jobs.sync(client=client, state=JobState.SUCCEEDED).jobs) == 2
assert len(list_nodes.sync(client=client).nodes) == len(clients)

# Errors have their documented form.
missing = get_job.sync("0" * 32, client=client)
assert isinstance(missing, ErrorBody) and missing.error.code == "not_found", missing

# Each job counts once in the cluster.
assert counted('flockwork_jobs_ended_total{state="failed"}') == 1
assert counted('flockwork_jobs_ended_total{state="succeeded"}') == 2
assert counted("flockwork_job_wait_seconds_count") == 3
assert counted('flockwork_attempt_duration_seconds_count{outcome="succeeded"}') == 2
helps = re.findall("^# HELP \\S+ (.*)$", get_metrics.sync(client=client), re.MULTILINE)
assert len(set(helps)) == len(helps), [text for text in helps if helps.count(text) > 1]
print("the generated client works")
