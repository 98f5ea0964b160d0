//! Writes the small files of a large directory from their packs.

use std::collections::BTreeMap;
use std::io::{self, Write};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::download::{Download, check_space, close_written};
use super::inputs::create_file;
use super::placing::InputFile;
use super::{JobInputs, cannot_write};
use crate::caches::files::Use;
use flockwork_model::file::{FileRef, PIECE_BYTES};
use flockwork_model::request::{ErrorCode, RequestError};
use flockwork_model::stored::PackPlace;

const MAX_PARALLEL_PACKS: usize = 4;

impl JobInputs {
    pub(super) async fn unpack(&self, files: Vec<InputFile>, download: Download<'_>) -> Result<(), RequestError> {
        let mut packs: BTreeMap<FileRef, Vec<(PackPlace, InputFile)>> = BTreeMap::new();
        for (place, input) in files.into_iter().filter_map(|input| Some((input.place?, input))) {
            packs.entry(place.pack).or_default().push((place, input));
        }
        let writing: Vec<_> = packs.into_iter().map(|(pack, files)| self.write_pack(pack, files, download)).collect();
        stream::iter(writing).buffer_unordered(MAX_PARALLEL_PACKS).try_collect().await
    }

    async fn write_pack(
        &self,
        pack: FileRef,
        files: Vec<(PackPlace, InputFile)>,
        download: Download<'_>,
    ) -> Result<(), RequestError> {
        let (pack, cache) = (self.read_pack(pack, download).await?, self.cache.clone());
        let write = move || {
            let bytes = files.iter().map(|(_, input)| input.file.size).sum();
            cache.map(|cache| cache.make_space(bytes));
            files.iter().enumerate().try_for_each(|(at, (place, InputFile { file, path, mode, modified, .. }))| {
                let content = place.cut(&pack, *file)?;
                let written = create_file(path, *mode).and_then(|mut file| {
                    (at == 0).then(|| check_space(path, bytes)).transpose()?;
                    file.write_all(&content)?;
                    close_written(file, path, *modified)
                });
                written.map_err(|error| cannot_write(path, &error))
            })
        };
        self.threads
            .spawn_blocking(write)
            .await
            .map_err(|error| RequestError::new(ErrorCode::Internal, error.to_string()))?
    }

    /// A directory that is built for the cache belongs to no submit, and needs its packs only once.
    async fn read_pack(&self, pack: FileRef, download: Download<'_>) -> Result<Bytes, RequestError> {
        if let Some(cache) = self.cache.as_ref().filter(|_| self.submit.is_some())
            && let Some(cached) =
                cache.get(pack, Use::Copy, download).await?.filter(|it| it.size() <= PIECE_BYTES as u64)
            && let Ok((bytes, true)) = self
                .create(move || io::Result::Ok((std::fs::read(cached.path()).unwrap_or_default(), cached.check())))
                .await
        {
            return Ok(bytes.into());
        }
        Ok(download(pack).try_next().await?.unwrap_or_default())
    }
}
