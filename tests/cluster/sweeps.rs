//! Tables of tasks, and their results.
