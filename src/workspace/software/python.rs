//! Reads the Python packages of an environment from their `*.dist-info`, and packs one as a wheel again.

use std::fs;
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use flockwork_model::spec::software::normalized;
use reqwest::Url;
use serde_json::Value;
use zip::ZipWriter;
use zip::write::SimpleFileOptions;

use super::shell::{entries_of, field_of, name_of, text_of};

/// The files in `*.dist-info` that an installer writes. `direct_url.json` may have a password.
const OF_INSTALLER: [&str; 6] =
    ["INSTALLER", "RECORD", "REQUESTED", "direct_url.json", "uv_build.json", "uv_cache.json"];

/// An installed Python package.
#[derive(Debug)]
pub(super) struct Distribution {
    /// Its `*.dist-info`, or the `*.egg-info` or `*.egg-link` of an older installer.
    pub(super) info: PathBuf,
    pub(super) name: String,
    pub(super) version: String,
}

/// Where a package came from.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Origin {
    Index,
    /// Git, a URL or a path.
    Direct,
    Editable(PathBuf),
}

/// Returns the directory `lib/python3.X/site-packages`, and the version as uv names it.
pub(super) fn site_packages(prefix: &Path) -> Option<(PathBuf, String)> {
    // conda adds the link `python3.1`. An upgrade of Python can leave the directory of the older one.
    let mut dirs = entries_of(&prefix.join("lib"));
    dirs.retain(|dir| !dir.is_symlink() && dir.join("site-packages").is_dir());
    let lib = dirs.iter().max_by_key(|dir| prefix.join("bin").join(name_of(dir)).exists())?;
    Some((lib.join("site-packages"), name_of(lib).trim_start_matches("python").to_owned()))
}

impl Distribution {
    pub(super) fn all_in(site_packages: &Path) -> Vec<Self> {
        let read = |info: PathBuf| {
            let (stem, "dist-info" | "egg-info" | "egg-link" | "egg") = name_of(&info).rsplit_once('.')? else {
                return None;
            };
            let mut parts = stem.split('-');
            let (name, version) = (normalized(parts.next()?), parts.next().unwrap_or_default().to_owned());
            Some(Self { info, name, version })
        };
        // An interrupted pip leaves directories such as `~umpy-2.1.0.dist-info`.
        entries_of(site_packages).into_iter().filter(|info| !name_of(info).starts_with('~')).filter_map(read).collect()
    }

    pub(super) fn text(&self, file: &str) -> String {
        text_of(&self.info.join(file))
    }

    pub(super) fn origin(&self) -> Origin {
        let Ok(direct) = serde_json::from_str::<Value>(&self.text("direct_url.json")) else { return Origin::Index };
        let dir = direct["url"].as_str().and_then(|url| Url::parse(url).ok()?.to_file_path().ok());
        match dir {
            Some(dir) if direct["dir_info"]["editable"] == true => Origin::Editable(dir),
            Some(_) | None => Origin::Direct,
        }
    }

    /// Whether this is PyTorch or JAX, and can use a GPU. `all` are the packages beside it.
    pub(super) fn supports_gpus(&self, all: &[Self]) -> Option<bool> {
        match self.name.as_str() {
            "torch" => {
                // Its lines look like `cuda: Optional[str] = '12.4'`.
                let build = fs::read_to_string(self.info.with_file_name("torch/version.py")).ok()?;
                let names_gpu = |line: &&str| ["cuda", "hip", "xpu"].iter().any(|kind| line.starts_with(kind));
                Some(build.lines().filter(names_gpu).any(|line| !line.trim_end().ends_with("None")))
            }
            "jaxlib" => {
                let is_plugin = |other: &Self| other.name.starts_with("jax-") && other.name.ends_with("-plugin");
                Some(all.iter().any(is_plugin) || self.info.with_file_name("jaxlib/cuda").exists())
            }
            _ => None,
        }
    }

    /// Returns a wheel with the installed files, and a path for it that changes with them. It stays in `cache` for next time.
    pub(super) fn wheel(&self, prefix: &Path, cache: &Path) -> io::Result<(PathBuf, String)> {
        let stem = name_of(&self.info).trim_end_matches(".dist-info");
        let files = self.files_of_wheel(stem)?;
        let mut hasher = blake3::Hasher::new();
        for (name, file) in &files {
            let found = file.metadata().map_err(|error| io::Error::other(format!("{}: {error}", file.display())))?;
            write!(hasher, "{name} {} {} {}\0", found.len(), found.mtime(), found.mtime_nsec())?;
        }
        let hash = hasher.finalize().to_hex()[..16].to_owned();
        let wheel = cache.join(&hash);
        if !wheel.exists() {
            for old in entries_of(cache).iter().filter(|old| **old != wheel && !name_of(old).starts_with('.')) {
                let _ = fs::remove_file(old);
            }
            let mut temporary = tempfile::NamedTempFile::new_in(cache)?;
            write_wheel(temporary.as_file_mut(), stem, &files, prefix)?;
            // Another command may have been faster.
            let _ = temporary.persist_noclobber(&wheel);
        }
        let tags = self.text("WHEEL");
        let tag = tags.lines().rev().find_map(|line| field_of(line, "Tag")).unwrap_or("py3-none-any");
        Ok((wheel, format!("wheels/{hash}/{stem}-{tag}.whl")))
    }

    /// Returns the installed files with their paths in a wheel.
    fn files_of_wheel(&self, stem: &str) -> io::Result<Vec<(String, PathBuf)>> {
        let entry_points = self.text("entry_points.txt");
        let mut files = Vec::new();
        for row in
            csv::ReaderBuilder::new().has_headers(false).flexible(true).from_path(self.info.join("RECORD"))?.records()
        {
            let row = row?;
            let path = row.get(0).unwrap_or_default();
            let is_of_installer = path.split_once(".dist-info/").is_some_and(|(_, file)| OF_INSTALLER.contains(&file));
            let name = match path.strip_prefix("../../../").map(|outer| (outer, outer.strip_prefix("bin/"))) {
                _ if is_of_installer || path.contains("__pycache__/") => continue,
                // A job gets this program from its node.
                Some((_, Some("flockwork"))) => continue,
                Some((_, Some(script))) if field_of(&entry_points, script).is_some() => continue,
                Some((_, Some(script))) => format!("{stem}.data/scripts/{script}"),
                Some((outer, None)) => format!("{stem}.data/data/{outer}"),
                None => path.to_owned(),
            };
            files.push((name, self.info.with_file_name(path)));
        }
        Ok(files)
    }
}

pub(super) fn sha256(bytes: &[u8]) -> Vec<u8> {
    aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes).as_ref().to_vec()
}

pub(super) fn as_in_record(sha256: &[u8]) -> String {
    format!("sha256={}", data_encoding::BASE64URL_NOPAD.encode(sha256))
}

fn write_wheel(wheel: &mut fs::File, stem: &str, files: &[(String, PathBuf)], prefix: &Path) -> io::Result<()> {
    let mut zip = ZipWriter::new(BufWriter::new(wheel));
    let mut record = csv::Writer::from_writer(Vec::new());
    let own_python = format!("#!{}/bin/python", prefix.display());
    for (name, file) in files {
        let mut bytes = fs::read(file)?;
        if name.contains(".data/scripts/") && bytes.starts_with(own_python.as_bytes()) {
            // The installer puts the path of its own Python here.
            let end = bytes.iter().position(|byte| *byte == b'\n').unwrap_or(bytes.len());
            bytes = [b"#!python".as_slice(), &bytes[end..]].concat();
        }
        zip.start_file(name, SimpleFileOptions::default().unix_permissions(file.metadata()?.mode()))?;
        zip.write_all(&bytes)?;
        let hash = as_in_record(&sha256(&bytes));
        record.write_record([name, &hash, &bytes.len().to_string()])?;
    }
    let record_name = format!("{stem}.dist-info/RECORD");
    record.write_record([record_name.as_str(), "", ""])?;
    record.flush()?;
    zip.start_file(&record_name, SimpleFileOptions::default())?;
    zip.write_all(record.get_ref())?;
    zip.finish()?.flush()
}
