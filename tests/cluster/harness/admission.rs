//! Admits tests by their number of nodes, so that the machine stays fast enough for the timing of all nodes.
//!
//! - A test takes one place for each node, and one for its commands and jobs.
//! - The thread of a test holds the places until it ends. Only its first cluster waits, so tests cannot deadlock.
//! - If `TEST_TIMES_FILE` is set, each test appends its seconds since the admission and its name to that file.

use std::cell::OnceCell;
use std::fs::File;
use std::io::Write;
use std::time::Instant;

use parking_lot::{Condvar, FairMutex, Mutex};

/// The places for all tests: enough for three clusters of three nodes, or for six single nodes.
pub const PLACES: usize = 12;

/// The first waiting test holds this lock, so that small tests cannot starve a large one.
static QUEUE: FairMutex<()> = FairMutex::new(());
static FREE_PLACES: Mutex<usize> = Mutex::new(PLACES);
static PLACES_RETURNED: Condvar = Condvar::new();

thread_local! {
    static ADMISSION: OnceCell<Admission> = const { OnceCell::new() };
}

/// Blocks until the current test may start this many nodes. With [`PLACES`] nodes, the test runs alone.
pub fn admit(nodes: usize) {
    ADMISSION.with(|admission| {
        admission.get_or_init(|| Admission::wait_for(PLACES.min(nodes + 1)));
    });
}

struct Admission {
    test: String,
    places: usize,
    since: Instant,
}

impl Admission {
    fn wait_for(places: usize) -> Self {
        let _first_in_queue = QUEUE.lock();
        let mut free = FREE_PLACES.lock();
        PLACES_RETURNED.wait_while(&mut free, |free| *free < places);
        *free -= places;
        // The test runner names each thread after its test.
        let test = std::thread::current().name().unwrap_or_default().to_owned();
        Self { test, places, since: Instant::now() }
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        *FREE_PLACES.lock() += self.places;
        PLACES_RETURNED.notify_one();
        if let Some(path) = std::env::var_os("TEST_TIMES_FILE") {
            let line = format!("{:6.1} s  {}\n", self.since.elapsed().as_secs_f64(), self.test);
            // A panic at the end of a thread would abort all tests.
            let _ = File::options()
                .create(true)
                .append(true)
                .open(path)
                .and_then(|mut file| file.write_all(line.as_bytes()));
        }
    }
}
