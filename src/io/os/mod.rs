//! Reads clocks, hardware and users from the operating system, and keeps files private.

pub mod binary;
pub mod clock;
pub mod databases;
pub mod descriptor_table;
pub mod directory_id;
pub mod file_version;
pub mod gpu_load;
pub mod gpu_state;
pub mod gpus;
pub mod handover;
pub mod index;
pub mod inherited;
pub mod job_processes;
pub mod journal;
pub mod locked_file;
pub mod machine;
pub mod open_files;
pub mod paging;
pub mod priority;
pub mod private;
pub mod process_handle;
pub mod procfs;
pub mod removal;
pub mod routes;
pub mod socket_user;
pub mod written;
