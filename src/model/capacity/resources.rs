//! Counts processors, memory, slots, GPUs, ports and named resources, and tests whether a job fits on a node.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::gpu::GpuShares;
use super::ports::Ports;

/// The maximum number of named resources of a node or a job.
pub const MAX_NAMED_RESOURCES: usize = 32;

/// The maximum length of the name of a resource, in bytes.
const MAX_RESOURCE_NAME_BYTES: usize = 32;

/// A number of processors, in thousandths. Users write whole processors or fractions: `2`, `0.5`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Cpus {
    /// Thousandths of a processor.
    pub millis: u32,
}

impl Cpus {
    /// Converts from whole processors.
    pub fn whole(cpus: u32) -> Self {
        Self { millis: cpus.saturating_mul(1_000) }
    }
}

/// A number of GPUs, in thousandths. Users write a part of one GPU or whole GPUs: `0.5`, `2`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Gpus {
    /// Thousandths of a GPU.
    pub millis: u32,
}

/// Lets users write a number of thousandths as a decimal number. Between nodes it is an integer.
macro_rules! write_as_decimal_number {
    ($name:ident, $things:literal) => {
        impl $name {
            fn from_f64(number: f64) -> Result<Self, String> {
                let millis = (number * 1_000.0).round();
                if number > 0.0 && millis == 0.0 {
                    return Err(format!("{number} is too small: the smallest part is 0.001"));
                }
                if millis.is_finite() && number >= 0.0 && millis <= f64::from(u32::MAX) {
                    Ok(Self { millis: millis as u32 })
                } else {
                    let things = $things;
                    Err(format!("{number} is not a number of {things}: it must be zero or more, for instance 0.5"))
                }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", f64::from(self.millis) / 1_000.0)
            }
        }

        impl FromStr for $name {
            type Err = String;

            fn from_str(text: &str) -> Result<Self, String> {
                let wrong = |_| format!("`{text}` is not a number of {}, such as 0.5 or 2", $things);
                Self::from_f64(text.parse().map_err(wrong)?)
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                if serializer.is_human_readable() {
                    (f64::from(self.millis) / 1_000.0).serialize(serializer)
                } else {
                    self.millis.serialize(serializer)
                }
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                if deserializer.is_human_readable() {
                    Self::from_f64(f64::deserialize(deserializer)?).map_err(de::Error::custom)
                } else {
                    u32::deserialize(deserializer).map(|millis| Self { millis })
                }
            }
        }
    };
}

write_as_decimal_number!(Cpus, "processors");
write_as_decimal_number!(Gpus, "GPUs");

/// An amount of memory. Users write `512MiB`, `2GB` or a number of bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Memory {
    /// The amount in bytes.
    pub bytes: u64,
}

const MEMORY_UNITS: [(&str, u64); 11] = [
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
    ("TiB", 1 << 40),
    ("kB", 1_000),
    ("MB", 1_000_000),
    ("GB", 1_000_000_000),
    ("TB", 1_000_000_000_000),
    ("K", 1 << 10),
    ("M", 1 << 20),
    ("G", 1 << 30),
];

impl fmt::Display for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let binary =
            MEMORY_UNITS[..4].iter().rev().find(|(_, size)| self.bytes >= *size && self.bytes.is_multiple_of(*size));
        match binary {
            Some((unit, size)) => write!(f, "{}{unit}", self.bytes / size),
            None => write!(f, "{}B", self.bytes),
        }
    }
}

impl Memory {
    /// The amount with one decimal, for example `23.5GiB`.
    pub fn rounded(self) -> String {
        match MEMORY_UNITS[..4].iter().rev().find(|(_, size)| self.bytes >= *size) {
            Some((unit, size)) if !self.bytes.is_multiple_of(*size) => {
                format!("{:.1}{unit}", self.bytes as f64 / *size as f64)
            }
            _ => self.to_string(),
        }
    }
}

impl FromStr for Memory {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || format!("`{text}` is not an amount of memory, such as 512MiB, 2GB or a number of bytes");
        let number_end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
        let (number, unit) = (&text[..number_end], text[number_end..].trim_start());
        // `4g`, `4Gi` and `4gib` are binary, as in Docker and Kubernetes. `4gb` is decimal, like `4GB`.
        let is_meant = |name: &str| match name.strip_suffix("iB") {
            Some(letter) => [letter, &name[..2], name].iter().any(|form| form.eq_ignore_ascii_case(unit)),
            None => name.eq_ignore_ascii_case(unit),
        };
        let size = match unit {
            "" | "B" | "b" => 1,
            _ => MEMORY_UNITS.iter().find(|(name, _)| is_meant(name)).ok_or_else(wrong)?.1,
        };
        let bytes = number.parse::<f64>().map_err(|_| wrong())? * size as f64;
        if bytes.is_finite() && bytes < 2f64.powi(63) { Ok(Self { bytes: bytes as u64 }) } else { Err(wrong()) }
    }
}

impl Serialize for Memory {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() { serializer.collect_str(self) } else { self.bytes.serialize(serializer) }
    }
}

impl<'de> Deserialize<'de> for Memory {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if !deserializer.is_human_readable() {
            return u64::deserialize(deserializer).map(|bytes| Self { bytes });
        }
        #[derive(Deserialize)]
        #[serde(untagged, expecting = "an amount of memory: \"512MiB\" or a number of bytes")]
        enum Written {
            Bytes(u64),
            Text(String),
        }
        match Written::deserialize(deserializer)? {
            Written::Bytes(bytes) => Ok(Self { bytes }),
            Written::Text(text) => text.parse().map_err(de::Error::custom),
        }
    }
}

/// The capacity of a node, or the resources that a job needs.
///
/// The order has no meaning. It only allows the type as a key of maps.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Resources {
    /// Processors.
    pub cpus: Cpus,
    /// Memory.
    pub memory: Memory,
    /// The number of jobs that a node can run at once, or the number of slots that a job takes.
    pub slots: u32,
    /// GPUs.
    #[serde(skip_serializing_if = "GpuShares::is_empty")]
    pub gpus: GpuShares,
    /// Resources that the operator named, such as licenses. A name that is missing counts as 0.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub named: BTreeMap<String, u32>,
    /// The TCP ports of services.
    #[serde(skip_serializing_if = "Ports::is_empty")]
    pub ports: Ports,
}

impl Resources {
    /// The need of a [hook](crate::hook): the one extra slot of a node. It counts as port 0, because each node has
    /// each port once, and no service can have this one.
    #[doc(hidden)]
    pub fn hook_slot() -> Self {
        Self { ports: Ports::needed([0]), ..Self::default() }
    }

    /// Whether `need` fits into this free capacity.
    pub fn fits(&self, need: &Self) -> bool {
        need.cpus <= self.cpus
            && need.memory <= self.memory
            && need.slots <= self.slots
            && need.named.iter().all(|(name, number)| *number <= self.number_of(name))
            && self.gpus.fits(&need.gpus)
            && self.ports.fits(&need.ports)
    }

    /// The number of a named resource.
    pub fn number_of(&self, name: &str) -> u32 {
        self.named.get(name).copied().unwrap_or(0)
    }

    /// The need of a job with its GPUs chosen out of this free capacity, see [`GpuShares::choose`]. Only then can it be
    /// added and subtracted.
    #[must_use]
    pub fn choose(&self, need: &Self) -> Self {
        Self { gpus: self.gpus.choose(&need.gpus), ..need.clone() }
    }

    /// How much of `need` is missing in this free capacity, as the greatest share of `capacity` of any resource, in
    /// thousandths.
    pub fn missing_permille(&self, need: &Self, capacity: &Self) -> u64 {
        self.choose(need).minus(self).permille_of(capacity)
    }

    /// The greatest share of `capacity` that this takes of any resource, in thousandths.
    pub fn permille_of(&self, capacity: &Self) -> u64 {
        let permille = |part: u64, all: u64| part.saturating_mul(1_000) / all.max(1);
        let named = self.named.iter().map(|(name, part)| permille((*part).into(), capacity.number_of(name).into()));
        permille(self.slots.into(), capacity.slots.into())
            .max(permille(self.cpus.millis.into(), capacity.cpus.millis.into()))
            .max(permille(self.memory.bytes, capacity.memory.bytes))
            .max(permille(self.gpus.total().millis.into(), capacity.gpus.total().millis.into()))
            .max(named.max().unwrap_or(0))
    }

    /// Whether all numbers are 0.
    pub fn is_zero(&self) -> bool {
        let plain = (self.cpus.millis, self.memory.bytes, self.slots, self.gpus.total().millis);
        plain == (0, 0, 0, 0) && self.named.values().all(|number| *number == 0)
    }

    /// The sum of both.
    #[must_use]
    pub fn plus(&self, more: &Self) -> Self {
        let mut named = self.named.clone();
        for (name, number) in &more.named {
            let sum = named.entry(name.clone()).or_default();
            *sum = sum.saturating_add(*number);
        }
        Self {
            cpus: Cpus { millis: self.cpus.millis.saturating_add(more.cpus.millis) },
            memory: Memory { bytes: self.memory.bytes.saturating_add(more.memory.bytes) },
            slots: self.slots.saturating_add(more.slots),
            gpus: self.gpus.plus(&more.gpus),
            named,
            ports: self.ports.plus(&more.ports),
        }
    }

    /// The difference of both. Each resource except for [`Ports`] is at least zero.
    #[must_use]
    pub fn minus(&self, used: &Self) -> Self {
        let named = self.named.iter().map(|(name, all)| (name.clone(), all.saturating_sub(used.number_of(name))));
        Self {
            cpus: Cpus { millis: self.cpus.millis.saturating_sub(used.cpus.millis) },
            memory: Memory { bytes: self.memory.bytes.saturating_sub(used.memory.bytes) },
            slots: self.slots.saturating_sub(used.slots),
            gpus: self.gpus.minus(&used.gpus),
            named: named.filter(|(_, left)| *left > 0).collect(),
            ports: self.ports.minus(&used.ports),
        }
    }
}

/// Returns what is wrong with the named resources of a node or a job, or `None` if they are valid.
pub fn invalid_named_resources(named: &BTreeMap<String, u32>) -> Option<String> {
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"._-".contains(&byte);
    let is_name = |name: &str| (1..=MAX_RESOURCE_NAME_BYTES).contains(&name.len()) && name.bytes().all(is_plain);
    if named.len() > MAX_NAMED_RESOURCES {
        return Some(format!("must have at most {MAX_NAMED_RESOURCES} names, and has {}", named.len()));
    }
    if let Some(name) = named.keys().find(|name| !is_name(name)) {
        let name: String = name.chars().take(60).collect();
        return Some(format!(
            "the name `{name}` is not allowed; names have 1 to {MAX_RESOURCE_NAME_BYTES} characters out of a-z, 0-9 and ._-"
        ));
    }
    let nothing = named.iter().find(|(_, number)| **number == 0);
    nothing.map(|(name, _)| format!("the number of {name} must be 1 or more"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_memory_with_units() {
        let bytes = |text: &str| text.parse::<Memory>().map(|m| m.bytes);
        assert_eq!(bytes("512MiB"), Ok(512 << 20));
        assert_eq!(bytes("2GB"), Ok(2_000_000_000));
        assert_eq!(bytes("1.5G"), Ok(3 << 29));
        assert_eq!(bytes("4096"), Ok(4_096));
        for (text, expected) in
            [("4g", 4 << 30), ("512m", 512 << 20), ("4Gi", 4 << 30), ("4gb", 4_000_000_000), ("1T", 1 << 40)]
        {
            assert_eq!(bytes(text), Ok(expected), "{text}");
        }
        assert!(bytes("-1").is_err());
        assert!(bytes("1 elephant").is_err());
        assert!(bytes("").is_err());
        assert_eq!(Memory { bytes: 3 << 20 }.to_string(), "3MiB");
        assert_eq!(Memory { bytes: 1_000 }.to_string(), "1000B");
    }

    #[test]
    fn job_fits_only_if_every_resource_suffices() {
        let free = Resources {
            cpus: Cpus::whole(2),
            memory: Memory { bytes: 100 },
            slots: 1,
            gpus: GpuShares::whole(1),
            named: [("license".to_owned(), 2)].into(),
            ports: Ports::default(),
        };
        assert!(free.fits(&free));
        assert!(!free.fits(&Resources { slots: 2, ..Resources::default() }));
        assert!(!free.fits(&Resources { gpus: GpuShares::whole(2), ..Resources::default() }));
        assert!(!free.fits(&Resources { named: [("license".to_owned(), 3)].into(), ..Resources::default() }));
        assert!(!free.fits(&Resources { named: [("tape".to_owned(), 1)].into(), ..Resources::default() }));
        assert!(!free.fits(&Resources { cpus: Cpus { millis: 2_001 }, ..Resources::default() }));
        assert!("-0.5".parse::<Cpus>().is_err());
    }

    #[test]
    fn numbers_of_devices_are_decimal_and_not_rounded_to_zero() {
        assert_eq!("0.5".parse(), Ok(Gpus { millis: 500 }));
        assert_eq!((Cpus::whole(2).to_string(), Gpus { millis: 500 }.to_string()), ("2".into(), "0.5".into()));
        for wrong in ["0.0004", "-1", "NaN", "inf", "1e9", "one"] {
            assert!(wrong.parse::<Gpus>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn invalid_named_resource_is_described() {
        let described = |name: &str, number| invalid_named_resources(&[(name.to_owned(), number)].into());
        assert_eq!(described("license.v2_a-b", 1), None);
        assert!(described("License", 1).unwrap().contains("`License`"));
        assert!(described("", 1).is_some() && described(&"x".repeat(33), 1).is_some());
        assert!(described("license", 0).unwrap().contains("number of license"));
        let many = (0..33).map(|number| (number.to_string(), 1)).collect();
        assert!(invalid_named_resources(&many).unwrap().contains("at most 32"));
    }
}
