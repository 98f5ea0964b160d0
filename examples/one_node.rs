//! This example starts a node, and serves its HTTP API with the debug endpoint until Ctrl-C.

use flockwork::api::{ApiConfig, serve};
use flockwork::{Config, GuardProgram, Handlers, Machine, Node, NodeOptions, Profile};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let config = Config::new(Profile::Local, Machine::new(dir.path()).capacity());
    let node = Node::start(NodeOptions::new(dir.path(), config), Handlers::new(), GuardProgram::default()).await?;

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    println!("http://{}/debug/convergence", listener.local_addr()?);
    tokio::select! {
        served = serve([listener], node.handle(), ApiConfig::default(), CancellationToken::new()) => served?,
        interrupted = tokio::signal::ctrl_c() => interrupted?,
    }
    node.shut_down().await;
    Ok(())
}
