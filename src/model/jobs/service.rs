//! Defines network services: what a job says about them in its spec, and what its node gossips about them.
//!
//! Services are not stored. The node that runs the job gossips them, so they disappear with the attempt and with the node.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::id::ObjectId;
use crate::invalid_field::InvalidField;

/// The maximum number of services of one job.
pub const MAX_SERVICES: usize = 16;

/// The maximum length of a service's name, in bytes. It is that of a label in DNS.
const MAX_NAME_BYTES: usize = 63;

/// The maximum length of the path in a check, in bytes.
const MAX_PATH_BYTES: usize = 512;

/// The maximum number of services that a node gossips.
pub const MAX_SERVICES_OF_NODE: usize = 200;

/// A network service that a job offers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Service {
    /// The name: letters `a-z`, digits and `-`. Several jobs can offer a service of the same name.
    #[schema(example = "web")]
    pub name: String,
    /// The TCP port on which the job listens, on all addresses of its node.
    #[schema(example = 8080)]
    pub port: u16,
    /// How the node finds out every 2 seconds whether the service is healthy. `tcp`: the port accepts a connection.
    /// `http:/path`: a GET request for this path gets an answer with a status below 400.
    #[serde(default, skip_serializing_if = "Check::is_default")]
    #[schema(value_type = String, default = "tcp", example = "http:/healthz")]
    pub check: Check,
}

/// How a node finds out whether a service is healthy.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Check {
    /// The port accepts a connection.
    #[default]
    Tcp,
    /// A GET request for this path succeeds.
    Http(String),
}

impl Check {
    fn is_default(&self) -> bool {
        *self == Self::Tcp
    }
}

impl fmt::Display for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp => f.write_str("tcp"),
            Self::Http(path) => write!(f, "http:{path}"),
        }
    }
}

impl FromStr for Check {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_path = |path: &&str| {
            path.starts_with('/') && path.len() <= MAX_PATH_BYTES && path.bytes().all(|byte| byte.is_ascii_graphic())
        };
        match text.strip_prefix("http:").filter(is_path) {
            Some(path) => Ok(Self::Http(path.to_owned())),
            None if text == "tcp" => Ok(Self::Tcp),
            None => Err(format!("`{text}` is no check: write tcp, or http: and a path, such as http:/healthz")),
        }
    }
}

impl Serialize for Check {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Check {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
    }
}

/// Checks the name of a service, and returns it.
///
/// # Errors
/// The name has a character that is not allowed, or is too long. The message says what is allowed.
pub fn parse_name(name: &str) -> Result<String, String> {
    let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
    if name.is_empty() || name.len() > MAX_NAME_BYTES || !name.bytes().all(is_allowed) {
        return Err(format!("must have 1 to {MAX_NAME_BYTES} characters of a-z, 0-9 and `-`"));
    }
    Ok(name.to_owned())
}

/// Checks the services of a job.
///
/// # Errors
/// The first invalid value, with what is allowed.
pub(crate) fn validate(services: &[Service]) -> Result<(), InvalidField> {
    let wrong = |field: &str, message: String| Err(InvalidField::new(field, message));
    if services.len() > MAX_SERVICES {
        return wrong("serve", format!("must have at most {MAX_SERVICES} entries"));
    }
    for Service { name, port, .. } in services {
        if let Err(message) = parse_name(name) {
            return wrong("serve.name", message);
        }
        if *port == 0 {
            return wrong("serve.port", "must be from 1 to 65535".to_owned());
        }
    }
    Ok(())
}

/// A service of a job that runs now, as its node gossips it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceInstance {
    /// The name of the service.
    #[serde(rename = "n")]
    pub name: String,
    /// The TCP port on the node.
    #[serde(rename = "p")]
    pub port: u16,
    /// The job that offers the service.
    #[serde(rename = "j")]
    pub job: ObjectId,
    /// Whether its last check succeeded.
    #[serde(rename = "h")]
    pub is_healthy: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_are_read_and_written_as_text() {
        for text in ["tcp", "http:/healthz?full=1"] {
            assert_eq!(text.parse::<Check>().unwrap().to_string(), text);
        }
        for wrong in ["", "udp", "http:", "http:healthz", "http:/a b", "http://host/path\n"] {
            assert!(wrong.parse::<Check>().is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn invalid_service_is_refused_by_field() {
        let refused = |name: &str, port| {
            let service = Service { name: name.to_owned(), port, check: Check::Tcp };
            validate(&[service]).map_err(|invalid| invalid.field)
        };
        assert_eq!(refused("web-2", 8080), Ok(()));
        assert_eq!(refused("web", 0), Err("serve.port".to_owned()));
        assert_eq!(refused("Web", 1), Err("serve.name".to_owned()));
        assert_eq!(refused("", 1), Err("serve.name".to_owned()));
        let service = Service { name: "web".to_owned(), port: 1, check: Check::Tcp };
        assert!(validate(&vec![service; MAX_SERVICES + 1]).is_err());
    }
}
