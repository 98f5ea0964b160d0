#!/bin/bash
#SBATCH --job-name=convert
#SBATCH --array=1-12%5
#SBATCH --cpus-per-task=1
#SBATCH --mem=100M
#SBATCH --time=00:10:00
#SBATCH --output=logs/convert_%A_%a.out

# Each task converts the file on its line of files.txt.
file=$(sed -n "${SLURM_ARRAY_TASK_ID}p" files.txt)
echo "task $SLURM_ARRAY_TASK_ID converts $file"
tr a-z A-Z < "$file" > "${file%.txt}.upper"
