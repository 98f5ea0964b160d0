"""The version of this package, which is that of the program.

It is written out, because the copies in a worker's zip file and in the Snakemake plugin have no metadata.
"""

VERSION = "0.10.0"
