//! Defines the settings of the HTTP server, with their defaults.

use std::sync::Arc;
use std::time::Duration;

use flockwork_io::credentials::Credentials;
use flockwork_io::faults::Faults;

/// Settings of the HTTP server.
#[derive(Debug, Clone)]
pub struct ApiConfig {
    /// Names that clients may use for this node in the `Host` header, besides `localhost` and all IP addresses. The
    /// node answers 403 to any other name. Otherwise a hostile website could make its own domain name point to this
    /// node, and the browsers of its visitors would let it read the answers (DNS rebinding).
    pub allowed_hosts: Vec<String>,
    /// Whether clients without a token may use the name `localhost`. The default is `true`. Set it to `false` if another
    /// program can listen on the same port of `127.0.0.1` or `::1`: browsers would treat its pages like those of the node.
    pub allows_localhost: bool,
    /// Longest time in which a client sends the headers of a request, and longest idle time between two requests. The
    /// default is 15 s. A higher value helps slow clients, but idle clients then keep their connections for longer.
    pub header_timeout: Duration,
    /// Longest time in which a client sends the body of a request. The default is 60 s.
    pub body_timeout: Duration,
    /// Longest time in which the node answers a short request. The default is 30 s, more than the node's own deadlines.
    pub answer_timeout: Duration,
    /// Answers clients of every OS user and every machine. By default, only the OS user of this process and root are
    /// answered without a token, from this machine.
    pub insecure: bool,
    /// The credentials of the node ([`Node::credentials`](flockwork_node::Node::credentials)). With them, the server also
    /// speaks HTTPS and accepts tokens.
    pub credentials: Option<Arc<Credentials>>,
    /// Highest number of open connections. Further clients wait until a connection is free. The default is 2048. The
    /// value must exceed `max_long_requests`. Otherwise long requests can take all connections. The last sixteenth is for
    /// the user of the node and root. Others then get 429, or take the place of an address that has more connections.
    pub max_connections: usize,
    /// Highest number of connections from one remote address. The node answers 429 to further ones. The default is 256.
    /// On this machine, each OS user counts like an address, but the user of the node and root have no limit. An isolated
    /// job gets a sixteenth.
    pub max_connections_per_address: usize,
    /// Highest number of short requests that are answered at once. The node answers 429 to further ones. The default is
    /// 512. A request counts from the moment when its body has arrived.
    pub max_requests: usize,
    /// Highest number of open event streams, logs and waits. The node answers 429 to further ones. The default is 1024.
    /// Each token can have half of them.
    pub max_long_requests: usize,
    /// Highest number of bytes in all request bodies that the node holds at once. The node answers 429 to further ones.
    /// The default is 256 MiB. Each token can use half of them.
    pub max_body_bytes_in_all: usize,
    /// Highest number of bytes in all request bodies from one remote address. The default is 64 MiB, and the minimum is
    /// 16 MiB, the size of the largest body. On this machine, each OS user counts like an address.
    pub max_body_bytes_per_address: usize,
    /// Time for open requests to finish when the node stops. The default is 5 s.
    pub shutdown_grace: Duration,
    /// The faults that `POST /debug/faults` sets. By default they are disarmed, and the node answers 403.
    pub faults: Faults,
}

impl Default for ApiConfig {
    fn default() -> Self {
        Self {
            allowed_hosts: Vec::new(),
            allows_localhost: true,
            insecure: false,
            credentials: None,
            header_timeout: Duration::from_secs(15),
            body_timeout: Duration::from_secs(60),
            answer_timeout: Duration::from_secs(30),
            max_connections: 2_048,
            max_connections_per_address: 256,
            max_requests: 512,
            max_long_requests: 1_024,
            max_body_bytes_in_all: 256 << 20,
            max_body_bytes_per_address: 64 << 20,
            shutdown_grace: Duration::from_secs(5),
            faults: Faults::disarmed(),
        }
    }
}
