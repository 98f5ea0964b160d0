//! Decides which of the programs of `flockwork add` can run on a host.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::OnceLock;

use aws_lc_rs::digest::{SHA256, digest};
use flockwork_client::output::error::{Failure, Kind};

/// The values of `e_machine` in the header of a 64-bit ELF file, with the names that `uname -m` prints.
const ARCHITECTURES: [(u16, &str); 6] =
    [(62, "x86_64"), (183, "aarch64"), (243, "riscv64"), (21, "ppc64le"), (22, "s390x"), (258, "loongarch64")];

/// The architectures that `packaging/build` takes.
const PACKAGED_ARCHITECTURES: [&str; 2] = ["x86_64", "aarch64"];

/// Without Rust's target for musl, the program of `packaging/build` needs at most glibc 2.N.
const PACKAGED_GLIBC_MINOR: u32 = 17;

pub(super) const ELF_MAGIC: &[u8] = b"\x7fELF";

/// Linkers put the names of dynamic symbols and of their versions at the beginning of a file, within this size.
const SYMBOL_AREA_BYTES: usize = 1 << 20;

/// A program file for Linux.
pub(super) struct Program {
    /// The path of the binary or of its archive, for messages.
    pub(super) source: String,
    pub(super) bytes: Vec<u8>,
    /// The bytes after zstd, which all hosts share.
    packed: OnceLock<Option<Vec<u8>>>,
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
    has_zstd: bool,
}

impl HostFacts {
    /// Reads the fields in their order, separated by commas.
    pub(super) fn parse(line: &str) -> Self {
        let mut fields = line.split(',').map(|field| field.trim_end_matches([' ', '-']).to_owned());
        let mut next = || fields.next().unwrap_or_default();
        Self { system: next(), architecture: next(), libc: next(), sha256: next(), has_zstd: !next().is_empty() }
    }

    /// Returns the first program that fits this host. A program that surely fits comes before one that only may.
    pub(super) fn choose<'a>(&self, programs: &'a [Program]) -> Result<&'a Program, Failure> {
        let Self { system, architecture, libc, .. } = self;
        if system != "Linux" {
            return Err(Failure::new(Kind::Failed, format!("the host runs {system}, and a node needs Linux"))
                .with_hint("add a virtual machine with Linux that runs there"));
        }
        let for_processor =
            programs.iter().filter(|program| program.architecture.is_none_or(|own| own == architecture));
        let fitting =
            for_processor.clone().filter(|program| !program.glibc_minor.is_some_and(|minor| self.lacks_glibc(minor)));
        let risk = |program: &&Program| {
            let unchecked_glibc = if libc.is_empty() { program.glibc_minor } else { None };
            (program.architecture.is_none(), unchecked_glibc)
        };
        if let Some(program) = fitting.min_by_key(risk) {
            return Ok(program);
        }
        let message = match for_processor.filter_map(|program| program.glibc_minor).min() {
            Some(needed) => format!("the host has {libc}, and the program needs glibc 2.{needed}"),
            None => {
                let offered: BTreeSet<&str> = programs.iter().filter_map(|program| program.architecture).collect();
                let offered = Vec::from_iter(offered).join(" and ");
                let subject = if programs.len() == 1 { "the program is" } else { "the programs are" };
                format!("the host's processor is {architecture}, and {subject} for {offered}")
            }
        };
        Err(Failure::new(Kind::Failed, message).with_hint(self.build_hint()))
    }

    pub(super) fn has_program(&self) -> bool {
        !self.sha256.is_empty()
    }

    /// Whether the host is known to have neither glibc 2.`minor` nor a newer one.
    fn lacks_glibc(&self, minor: u32) -> bool {
        self.libc == "musl"
            || self.libc.strip_prefix("glibc 2.").and_then(leading_number).is_some_and(|has| has < minor)
    }

    /// Names the command that builds a program for this host.
    pub(super) fn build_hint(&self) -> String {
        let architecture = self.architecture.as_str();
        if !PACKAGED_ARCHITECTURES.contains(&architecture) {
            return "build flockwork on that host with `cargo build --locked --release`, and name a copy with --program"
                .to_owned();
        }
        let mut command = format!("packaging/build {architecture}");
        if self.lacks_glibc(PACKAGED_GLIBC_MINOR) {
            command = format!("rustup target add {architecture}-unknown-linux-musl && {command}");
        }
        format!("run `{command}` in the source of flockwork, and add this host with `--program target/packages`")
    }
}

impl Program {
    pub(super) fn parse(source: &Path, bytes: Vec<u8>) -> Option<Self> {
        let header = bytes.first_chunk::<20>().filter(|header| header.starts_with(ELF_MAGIC))?;
        let (is_64_bit, is_big_endian, machine) = (header[4] == 2, header[5] == 2, [header[18], header[19]]);
        let machine = if is_big_endian { u16::from_be_bytes(machine) } else { u16::from_le_bytes(machine) };
        let architecture = ARCHITECTURES.iter().find(|(known, _)| is_64_bit && *known == machine);
        let names = bytes[..bytes.len().min(SYMBOL_AREA_BYTES)].split(|byte| *byte == 0);
        let minors = names.filter_map(|name| leading_number(str::from_utf8(name.strip_prefix(b"GLIBC_2.")?).ok()?));
        Some(Self {
            source: source.display().to_string(),
            sha256: data_encoding::HEXLOWER.encode(digest(&SHA256, &bytes).as_ref()),
            architecture: architecture.map(|(_, name)| *name),
            glibc_minor: minors.max(),
            bytes,
            packed: OnceLock::new(),
        })
    }

    /// Returns the compressed program, if the host can unpack it.
    pub(super) fn packed_for(&self, host: &HostFacts) -> Option<&[u8]> {
        if !host.has_zstd {
            return None;
        }
        self.packed.get_or_init(|| flockwork_io::compression::pack(&self.bytes)).as_deref()
    }

    pub(super) fn is_installed_on(&self, host: &HostFacts) -> bool {
        self.sha256 == host.sha256
    }
}

fn leading_number(text: &str) -> Option<u32> {
    text.split('.').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(symbols: &str, host: &str) -> Option<String> {
        let header = b"\x7fELF\x02\x01\0\0\0\0\0\0\0\0\0\0\x03\0\x3e\0";
        let program = Program::parse(Path::new("flockwork"), [header, symbols.as_bytes()].concat()).unwrap();
        HostFacts::parse(host).choose(&[program]).err().map(|failure| failure.message)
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
