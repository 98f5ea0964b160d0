#!/bin/bash
#SBATCH --job-name=summary --ntasks=1
#SBATCH --output=summary.txt

cat texts/*.upper | sort
