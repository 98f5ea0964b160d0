# pipelines.py runs these rules by their names.
import sys
import threading

glob_wildcards("data/{name}")
if workflow.remote_exec:
    threading.Thread(target=threading.Event().wait).start()


rule broken:
    output: "broken", update("precious")
    log: "broken.log"
    shell: "echo noted | tee {log} {output}; echo error $((6 * 7)) >&2; false"


rule absolute:
    input: "/home/ana/only-here"
    shell: "true"


rule undeclared:
    shell: "cat data/*"


rule scan:
    output: "scan"
    shell: "mkdir -p qc; find qc ! -type d | xargs -r cat >{output}"


rule sample:
    output: "samples/{name}.done"
    log: "samples/{name}.log"
    shell: "echo {wildcards.name} >{log}; touch {output}"


rule report:
    input: expand("samples/{name}.done", name=["a", "b"])
    output: "report"
    shell: "find samples -type f | sort | xargs cat >{output}"


rule report_of_one:
    input: "samples/{name}.done"
    output: "report-{name}"
    shell: "find samples -type f -name '{wildcards.name}.*' | xargs cat >{output}"


rule scribble:
    shell: "echo theirs >.mine"


rule model:
    resources: gpu=1, gpu_model="a100"
    shell: "true"


rule image:
    container: "docker://debian"
    shell: "true"


rule methods:
    output: "methods"
    run:
        print(hasattr(sys.modules["snakemake.dag"].DAG, "create_conda_envs"), file=open(output[0], "w"))


rule endless:
    output: "endless"
    log: "endless.log"
    shell: "echo part >{output}; echo begun >{log}; echo sleeping; sleep 1000"


rule greedy:
    threads: 1
    resources: mem="1GB", runtime="2h", gpu=3
    shell: "true"


rule large:
    output: "large"
    log: "threads"
    threads: 10000
    shell: "echo {threads} >{log}; head -c 10000000 /dev/urandom >{output}"


rule checksum:
    input: "large"
    output: "checksum"
    shell: "md5sum {input} >{output}"


rule optional:
    output: "optional"
    shell: "if test -f data/big; then wc -c <data/big; fi >{output}"
