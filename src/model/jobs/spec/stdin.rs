//! Holds the standard input of a job, and writes it as text or as Base64 in JSON.

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// The standard input of a job. JSON has it as text if it is UTF-8, else as `{"base64": …}`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct Stdin(pub Vec<u8>);

impl Serialize for Stdin {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if !serializer.is_human_readable() {
            return serializer.serialize_bytes(&self.0);
        }
        match std::str::from_utf8(&self.0) {
            Ok(text) => serializer.serialize_str(text),
            Err(_) => Base64Bytes { base64: data_encoding::BASE64.encode(&self.0) }.serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Stdin {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if !deserializer.is_human_readable() {
            return serde_bytes::ByteBuf::deserialize(deserializer).map(|bytes| Self(bytes.into_vec()));
        }
        match TextOrBytes::deserialize(deserializer)? {
            TextOrBytes::Text(text) => Ok(Self(text.into_bytes())),
            TextOrBytes::Bytes(Base64Bytes { base64 }) => data_encoding::BASE64
                .decode(base64.as_bytes())
                .map(Self)
                .map_err(|error| de::Error::custom(format!("not base64: {error}"))),
        }
    }
}

/// Bytes in JSON: a text if they are UTF-8, else an object with their Base64 form.
#[derive(Debug, Deserialize, utoipa::ToSchema)]
#[serde(untagged, expecting = "text, or {\"base64\": \"…\"} for bytes")]
pub enum TextOrBytes {
    /// Bytes that are UTF-8.
    Text(String),
    /// Any bytes.
    Bytes(Base64Bytes),
}

/// Bytes that are not UTF-8.
#[derive(Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Base64Bytes {
    /// The bytes in Base64.
    base64: String,
}
