//! Reads the program that `flockwork add` copies, and decides whether it can run on a host.

use std::path::Path;

use aws_lc_rs::digest::{SHA256, digest};

use crate::output::error::{Failure, Kind};

/// The values of `e_machine` in the header of a 64-bit ELF file, with the names that `uname -m` prints.
const ARCHITECTURES: [(u16, &str); 6] =
    [(62, "x86_64"), (183, "aarch64"), (243, "riscv64"), (21, "ppc64le"), (22, "s390x"), (258, "loongarch64")];

/// Linkers put the names of dynamic symbols and of their versions at the beginning of a file, within this size.
const SYMBOL_AREA_BYTES: usize = 1 << 20;

/// A build with all debug information is smaller.
const MAX_BINARY_BYTES: u64 = 2 << 30;

/// Refuses a device or a data set in place of a binary, before its first byte is read.
pub(crate) fn check_size(binary: &Path) -> Result<(), String> {
    let found = binary.metadata().map_err(|error| error.to_string())?;
    if !found.is_file() {
        return Err("this is no file".to_owned());
    }
    if found.len() > MAX_BINARY_BYTES {
        return Err(format!("it has {} bytes, and a binary may have {} GiB", found.len(), MAX_BINARY_BYTES >> 30));
    }
    Ok(())
}

/// A program file for Linux.
pub(super) struct Program {
    pub(super) bytes: Vec<u8>,
    sha256: String,
    /// `None` if it is none of [`ARCHITECTURES`]. The host then finds out whether the program runs.
    architecture: Option<&'static str>,
    /// N of the oldest glibc 2.N with which the program runs. `None` for a static program.
    glibc_minor: Option<u32>,
}

/// A host's report about itself, before the copy.
#[derive(Debug)]
pub(super) struct HostFacts {
    system: String,
    architecture: String,
    /// Such as `glibc 2.36` or `musl`. Empty if it is unknown.
    libc: String,
    /// The hash of the installed program. Empty if there is none.
    sha256: String,
}

impl HostFacts {
    /// Reads the fields in their order, separated by commas.
    pub(super) fn parse(line: &str) -> Self {
        let mut fields = line.split(',').map(|field| field.trim_end_matches([' ', '-']).to_owned());
        let mut next = || fields.next().unwrap_or_default();
        Self { system: next(), architecture: next(), libc: next(), sha256: next() }
    }
}

impl Program {
    /// Reads the file of `--program`, or else the running program.
    pub(super) fn read(named: Option<&Path>) -> Result<Self, Failure> {
        // This link also works if the file was replaced since the start.
        let path = named.unwrap_or(Path::new("/proc/self/exe"));
        let wrong = |why: String| Failure::usage(format!("--program {}: {why}", path.display()));
        check_size(path).map_err(wrong)?;
        let bytes = std::fs::read(path).map_err(|error| wrong(error.to_string()))?;
        Self::parse(bytes).ok_or_else(|| {
            wrong("this is no program for Linux".to_owned()).with_hint("name bin/flockwork of the unpacked archive")
        })
    }

    fn parse(bytes: Vec<u8>) -> Option<Self> {
        let header = bytes.first_chunk::<20>().filter(|header| header.starts_with(b"\x7fELF"))?;
        let (is_64_bit, is_big_endian, machine) = (header[4] == 2, header[5] == 2, [header[18], header[19]]);
        let machine = if is_big_endian { u16::from_be_bytes(machine) } else { u16::from_le_bytes(machine) };
        let architecture = ARCHITECTURES.iter().find(|(known, _)| is_64_bit && *known == machine);
        let names = bytes[..bytes.len().min(SYMBOL_AREA_BYTES)].split(|byte| *byte == 0);
        let minors = names.filter_map(|name| leading_number(str::from_utf8(name.strip_prefix(b"GLIBC_2.")?).ok()?));
        Some(Self {
            sha256: data_encoding::HEXLOWER.encode(digest(&SHA256, &bytes).as_ref()),
            architecture: architecture.map(|(_, name)| *name),
            glibc_minor: minors.max(),
            bytes,
        })
    }

    pub(super) fn is_installed_on(&self, host: &HostFacts) -> bool {
        self.sha256 == host.sha256
    }

    /// Refuses a host on which the program cannot run.
    pub(super) fn check(&self, host: &HostFacts) -> Result<(), Failure> {
        let HostFacts { system, architecture, libc, .. } = host;
        let refused = |message: String, hint: String| Err(Failure::new(Kind::Failed, message).with_hint(hint));
        if system != "Linux" {
            let hint = "add a virtual machine with Linux that runs there".to_owned();
            return refused(format!("the host runs {system}, and a node needs Linux"), hint);
        }
        if let Some(own) = self.architecture.filter(|own| own != architecture) {
            let hint = format!("build flockwork for {architecture}, and name that file with --program");
            return refused(format!("the host's processor is {architecture}, and the program is for {own}"), hint);
        }
        let is_too_old = |needed: &u32| {
            libc == "musl" || libc.strip_prefix("glibc 2.").and_then(leading_number).is_some_and(|has| has < *needed)
        };
        match self.glibc_minor.filter(is_too_old) {
            Some(needed) => {
                refused(format!("the host has {libc}, and the program needs glibc 2.{needed}"), BUILD_HINT.to_owned())
            }
            None => Ok(()),
        }
    }
}

/// The advice for a host that lacks the libraries of the program.
pub(super) const BUILD_HINT: &str =
    "build flockwork on that host or with `packaging/build`, and name that file with --program";

fn leading_number(text: &str) -> Option<u32> {
    text.split('.').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(symbols: &str, host: &str) -> Option<String> {
        let header = b"\x7fELF\x02\x01\0\0\0\0\0\0\0\0\0\0\x03\0\x3e\0";
        let program = Program::parse([header, symbols.as_bytes()].concat()).unwrap();
        program.check(&HostFacts::parse(host)).err().map(|failure| failure.message)
    }

    #[test]
    fn host_needs_the_system_the_processor_and_the_newest_symbol_version() {
        let symbols = "\0GLIBC_2.2.5\0GLIBC_2.34\0GLIBC_2.9\0";
        assert_eq!(refusal(symbols, "Linux,x86_64,glibc 2.34,"), None);
        assert_eq!(refusal(symbols, "Linux,x86_64,,"), None, "an unknown library gets a try");
        assert_eq!(refusal("", "Linux,x86_64,musl,"), None, "a static program needs no library");
        for (host, named) in [
            ("Darwin,arm64,,", "runs Darwin"),
            ("Linux,aarch64,glibc 2.36,", "is aarch64"),
            ("Linux,x86_64,glibc 2.31,", "needs glibc 2.34"),
            ("Linux,x86_64,musl,", "has musl"),
        ] {
            assert!(refusal(symbols, host).unwrap().contains(named), "{host}");
        }
    }
}
