//! What a node keeps between jobs.
