# Has an output and an input with absolute paths. pipelines.py chooses the directory of the output.
OUTDIR = config.get("outdir", f"{workflow.basedir}/results")


rule count:
    output: f"{OUTDIR}/count"
    shell: "echo 42 >{output}"


rule copy:
    input: "/home/ana/absolute_outputs/reads"
    output: "copy"
    shell: "cp {input} {output}"
