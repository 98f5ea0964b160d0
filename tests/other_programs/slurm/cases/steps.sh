#!/usr/bin/env bash
# Steps within a job.
# shellcheck disable=SC2016 # the jobs expand the variables
job() {
    echo "== $*"
    sbatch -W -o out -e err "$@" >/dev/null
    echo "exit $?"
    cat out
}
job -n 2 --wrap 'echo hi | srun cat; echo one | srun -i 0 -l cat; echo no | srun -i none cat'
job -n 2 --wrap 'seq 30000 | srun wc -l; echo a >in; srun -i in cat'
job -n 2 --wrap 'srun -l printf "a\nb" | sort; srun -l -o l sh -c "echo o; echo e >&2"; sort l; srun -l -o l%t echo x; cat l1'
job -n 2 --wrap 'srun sh -c "exit \$((SLURM_PROCID + 3))"; echo $?; srun -n1 sh -c "kill -9 \$\$"; echo $?'
job -n 2 --wrap 'srun -K sh -c "[ \$SLURM_PROCID = 1 ] && exit 3; exec sleep 600" || echo ended'
job -n 2 --wrap 'srun -W 1 sh -c "[ \$SLURM_PROCID = 1 ] || exec sleep 600" || echo ended'
job -n 2 --wrap 'srun -n 3 echo x; echo $?; srun -n 2 -c 2 echo y; echo $?; srun -n 3 -O echo z; srun -N 2 true; echo $?'
job -n 1 --wrap 'srun no-such-program; echo $?; srun /etc/passwd; echo $?'
job -n 1 --wrap 'export A=1 B=2; for e in NONE A A,C=3 ALL,C=3; do srun --export=$e /bin/sh -c "echo \$A/\$B/\$C/\$SLURM_PROCID"; done'
printf '%s\n' '# tasks' "0,2 echo even %t %o 'a  b'" '* echo other %t' >programs
job -n 4 --wrap 'srun -l --multi-prog programs more | sort'
job -n 1 --wrap 'for i in 1 2; do srun -o "step-%s" sh -c "echo \$SLURM_STEP_ID"; done; cat step-0 step-1'
printf '#!/bin/sh\necho local\n' >here && chmod +x here
job -n 1 --wrap 'srun here; mkdir d; srun -D d -o o pwd; ls d'
cat >pairs <<'END'
#!/bin/bash
# Each step waits until a second one has started, so two run at once. A third one would be counted.
for i in 1 2 3 4; do
    srun -n1 --mem=10 --exclusive sh -c "mkdir on$i; ls -d on? | wc -l >>seen; touch began$i
        until [ \$(ls began? | wc -l) -ge 2 ]; do sleep 0.1; done; sleep 0.5; rmdir on$i" &
done
wait
sort -n seen | tail -n 1
srun -n2 --mem=10 sh -c 'touch holds; until [ -e free ]; do sleep 0.1; done' &
until [ -e holds ]; do sleep 0.1; done
srun -n1 --mem=10 --overlap touch free
wait
END
job -n 2 --mem=1000 pairs
cat >signals <<'END'
#!/bin/bash
srun sh -c 'trap "echo got USR1; exit 7" USR1; touch ready; while :; do sleep 0.1; done' &
until [ -e ready ]; do sleep 0.1; done
kill -USR1 $!
wait $!
echo $?
END
job -n 1 signals
echo "== outside of a job"
printf '1\n2\n3\n' | srun wc -l
srun -n 2 -l sh -c 'echo $SLURM_NTASKS' | sort
srun -n 2 -o 'out-%t' printenv SLURM_PROCID && cat out-0 out-1
srun sh -c 'exit 5' 2>/dev/null
echo "exit $?"
