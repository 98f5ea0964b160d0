#!/usr/bin/env bash
# scancel sends a signal to the steps, to the script, or to both. The job goes on.
cat >listen.sh <<'END'
#!/bin/bash
trap 'echo USR1 >>$1' USR1
trap 'echo USR2 >>$1' USR2
trap 'echo TERM >>$1' TERM
[ "$1" = step ] || srun bash listen.sh step &
: >"$1"
mkfifo "$1.pipe"
# A child process would get the signals, too.
until [ -e end ]; do read -rt 0.1 <>"$1.pipe"; done
wait
END
job=$(sbatch --parsable listen.sh script)
until [ -e step ] && [ -e script ] && squeue -h -j "$job" -t R | grep -q .; do sleep 0.2; done
until_line() { until grep -q "$2" "$1"; do sleep 0.2; done; }
scancel -s USR1 "$job" && until_line step USR1
scancel -b --signal=SIGUSR2 "$job" && until_line script USR2
scancel -s TERM "$job" && until_line step TERM
grep . step script
scancel -f -s USR1 "$job" && until_line script USR1
touch end
until squeue -h -j "$job" -t CD | grep -q .; do sleep 0.2; done
scancel -s USR1 "$job" 2>&1 | sed "s/ $job:/ N:/"
