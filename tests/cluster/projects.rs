//! Jobs that bring their project.
