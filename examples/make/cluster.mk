# Runs each line of each recipe on the cluster. Copy this file and cluster.sh beside your Makefile, and run:
#
#     make -j 40 -f Makefile -f cluster.mk
#
# make calls `$(SHELL) $(.SHELLFLAGS) LINE`. With the script in front of the flags, the Makefile keeps its own shell and flags.
.SHELLFLAGS := $(dir $(lastword $(MAKEFILE_LIST)))cluster.sh $(SHELL) $(.SHELLFLAGS)
