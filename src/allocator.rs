//! Makes mimalloc the allocator of the program, and lets it claim memory in small pieces and return it soon.
//!
//! The settings are made when the program starts, and not when it is built. So `cargo install --git` gets them, too.

use std::ffi::{c_int, c_long};

// glibc's allocator took 30% of the processor time for long lists. That of musl uses one lock for all threads.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// `mi_option_arena_eager_commit`, `_generic_collect` and `_allow_thp` in `mimalloc.h`. The crate has no constants for them.
const ARENA_EAGER_COMMIT: c_int = 4;
const GENERIC_COLLECT: c_int = 34;
const ALLOW_HUGE_PAGES: c_int = 43;

#[expect(unsafe_code, reason = "the crate mimalloc has no function that sets an option")]
unsafe extern "C" {
    /// Sets an option unless its environment variable has set it. Ignores an unknown option.
    safe fn mi_option_set_default(option: c_int, value: c_long);
    /// Initializes the allocator, unless that has happened.
    safe fn mi_process_init();
}

/// The C library calls this function before `main`. Rust's runtime may allocate before the first line of `main`.
#[used]
#[expect(unsafe_code, reason = "the option counts only before the first allocation")]
#[unsafe(link_section = ".init_array")]
static BEFORE_MAIN: extern "C" fn() = keep_memory_small;

extern "C" fn keep_memory_small() {
    // By default, mimalloc commits a whole arena at once, and the kernel backs each touched part with a huge page.
    mi_option_set_default(ARENA_EAGER_COMMIT, 0);
    // Freed memory returns to the kernel only when a thread has made this many slow allocations. An idle node needs
    // minutes for the default of 10,000, and mimalloc counts in thousands.
    mi_option_set_default(GENERIC_COLLECT, 1_000);
    // Set before the initialization, the next option would switch off huge pages for the process, and so for all its jobs.
    // Set afterwards, it only keeps mimalloc from asking for them.
    mi_process_init();
    mi_option_set_default(ALLOW_HUGE_PAGES, 0);
}
