//! Decodes all stored job records in parallel when the store opens.
//!
//! Each record is checked, decoded, and packed again in the compact form that the node keeps in memory. This takes far
//! longer than reading the row. So one thread reads the rows and gives them in batches to worker threads, one for each
//! processor up to [`MAX_WORKERS`]. If there are few rows, the reading thread decodes them itself.

use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::{ScopedJoinHandle, available_parallelism, scope};

use flockwork_model::id::ObjectId;
use flockwork_model::packed::{PackedRecord, Packer};

use super::envelope::{self, Unreadable};

/// A batch is complete when it has this many rows, or at least `MAX_BATCH_BYTES`. With larger batches, the other workers
/// would idle while the last one finishes.
const MAX_BATCH_ROWS: usize = 128;
const MAX_BATCH_BYTES: usize = 64 << 10;
/// The number of batches that wait for each worker.
const MAX_WAITING_BATCHES: usize = 16;
/// The maximum number of workers. More than this would only wait for the reading thread.
const MAX_WORKERS: usize = 8;

/// A row of the table `record`, without its value.
#[derive(Debug)]
pub(super) struct StoredRow {
    /// The row number.
    pub(super) number: i64,
    /// The job id in the row's own column. `None` if it is damaged.
    pub(super) id: Option<ObjectId>,
}

/// Rows for a worker, with their values in one buffer.
#[derive(Debug, Default)]
struct RowBatch {
    /// Each row with the end of its value in `values`. The value begins where the previous one ends.
    rows: Vec<(StoredRow, usize)>,
    values: Vec<u8>,
}

impl RowBatch {
    fn unpack(self, packer: &mut Packer) -> impl Iterator<Item = UnpackedRow> {
        let Self { rows, values } = self;
        let mut begin = 0;
        rows.into_iter().map(move |(row, end)| {
            let value = &values[std::mem::replace(&mut begin, end)..end];
            let result = envelope::unpack_job(value).and_then(|record| {
                record.validate().map_err(|invalid| Unreadable::Invalid(invalid.to_string()))?;
                Ok(packer.pack_with_label(&record))
            });
            UnpackedRow { row: row.number, id: row.id, result }
        })
    }
}

/// A row with its decoded record.
#[derive(Debug)]
pub(super) struct UnpackedRow {
    /// The row number.
    pub(super) row: i64,
    /// The job id in the row's own column. Unlike the id within the record, it has no checksum.
    pub(super) id: Option<ObjectId>,
    /// The record, or the reason why it cannot be used.
    pub(super) result: Result<PackedRecord, Unreadable>,
}

/// A worker thread, with the channel for its batches.
type UnpackWorker<'scope> = (SyncSender<RowBatch>, ScopedJoinHandle<'scope, Vec<UnpackedRow>>);

/// Reads rows until `next_row` returns `None`, and unpacks them. The result has no particular order. `next_row` appends
/// the value of its row to the buffer.
pub(super) fn unpack_rows<E>(
    mut next_row: impl FnMut(&mut Vec<u8>) -> Result<Option<StoredRow>, E>,
) -> Result<Vec<UnpackedRow>, E> {
    scope(|scope| {
        let threads = available_parallelism().map_or(1, |count| count.get().min(MAX_WORKERS));
        let mut workers: Vec<UnpackWorker<'_>> = Vec::new();
        let mut batch = RowBatch::default();
        let mut sent_batches = 0;
        while let Some(row) = next_row(&mut batch.values)? {
            batch.rows.push((row, batch.values.len()));
            if batch.rows.len() == MAX_BATCH_ROWS || batch.values.len() >= MAX_BATCH_BYTES {
                if workers.len() < threads {
                    let (batches, waiting) = sync_channel(MAX_WAITING_BATCHES);
                    workers.push((batches, scope.spawn(move || unpack_all(&waiting))));
                }
                let full = std::mem::take(&mut batch);
                // A worker stops early only if it panics, and the join below passes the panic on.
                let _ = workers[sent_batches % workers.len()].0.send(full);
                sent_batches += 1;
            }
        }
        let mut unpacked: Vec<UnpackedRow> = batch.unpack(&mut Packer::default()).collect();
        for (batches, thread) in workers {
            drop(batches);
            match thread.join() {
                Ok(more) => unpacked.extend(more),
                Err(panic) => std::panic::resume_unwind(panic),
            }
        }
        Ok(unpacked)
    })
}

fn unpack_all(batches: &Receiver<RowBatch>) -> Vec<UnpackedRow> {
    let mut packer = Packer::default();
    let mut unpacked = Vec::new();
    for batch in batches {
        unpacked.extend(batch.unpack(&mut packer));
    }
    unpacked
}
