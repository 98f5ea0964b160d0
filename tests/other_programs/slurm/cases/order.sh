#!/usr/bin/env bash
# Dependencies.
# shellcheck disable=SC2016 # the jobs expand the variables
submit() { sbatch --parsable -o /dev/null "$@"; }
submit -J batch --wrap 'until [ -e go ]; do sleep 0.1; done; sleep 1; echo work >>order' >/dev/null
second=$(submit -J batch -d singleton --wrap 'echo collect >>order; exit 1')
third=$(submit -d "afternotok:$second" --wrap 'echo repair >>order')
touch go
submit -W -d "$third" --wrap 'echo last >>order' >/dev/null
cat order
first=$(submit -a 1-2 --wrap 'sleep 1; echo $SLURM_ARRAY_TASK_ID >first-$SLURM_ARRAY_TASK_ID')
submit -W -a 1-2 -d "aftercorr:$first" --wrap 'cp first-$SLURM_ARRAY_TASK_ID second-$SLURM_ARRAY_TASK_ID' >/dev/null
cat second-1 second-2
sbatch --test-only --wrap 'touch never' 2>/dev/null
echo "exit $?"
sbatch --test-only -c 999 --wrap 'touch never' 2>/dev/null
echo "exit $?"
submit -W -a 1-3 --wrap 'exit $((SLURM_ARRAY_TASK_ID % 3 + 2))' >/dev/null
echo "exit $?"
ls
