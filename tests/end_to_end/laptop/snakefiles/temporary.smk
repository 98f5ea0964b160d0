# Has `temp()` outputs that no job takes as an input. pipelines.py compares the files with those of a local run.


def chosen(wildcards):
    with checkpoints.choose.get().output[0].open() as choice:
        return f"{choice.read().strip()}.copy"


rule last:
    input: chosen
    output: "last", temp("unused")
    shell: "cat {input} | tee {output}"


checkpoint choose:
    output: temp("choice")
    shell: "echo left >{output}"


rule copy:
    input: "choice"
    output: "{side}.copy"
    shell: "cp {input} {output}"
