//! Recognizes the files of embedded databases, which are whole only together with their journals.

use std::fs::File;
use std::io::Read;

/// The endings of the journals of SQLite and DuckDB.
pub const JOURNAL_ENDINGS: [&str; 3] = ["-wal", "-journal", ".wal"];

/// Blocks.
pub fn is_sqlite(mut file: File) -> bool {
    let mut header = [0; 16];
    file.read_exact(&mut header).is_ok() && header == *b"SQLite format 3\0"
}
