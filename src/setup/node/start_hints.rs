//! Writes the command that works, for a node that cannot start or join.

use std::path::{Path, PathBuf};

use flockwork_client::output::render::quoted;

use super::options::NodePlan;

/// Tells a node that its options come from the settings of a service.
pub(crate) const SERVICE_VARIABLE: &str = "FLOCKWORK_SERVICE";

/// The options in which a further node must agree with the first one.
const CLUSTER_OPTIONS: [&str; 5] = ["--cluster=", "--replicas=", "--partitions=", "--forget-after=", "--profile="];

impl NodePlan {
    /// The hint for a port that is in use, most likely by a node with the same options.
    pub fn second_node_hint(&self) -> String {
        if std::env::var_os(SERVICE_VARIABLE).is_some() {
            return "if a node was started there by hand, stop it first; or add `-- --listen :PORT --http :PORT`"
                .to_owned();
        }
        let mut words = vec![format!("--data-dir={}", unused_dir(&self.settings.data_dir.value).display())];
        words.extend(
            self.remembered
                .words()
                .into_iter()
                .filter(|word| CLUSTER_OPTIONS.iter().any(|name| word.starts_with(name))),
        );
        let start = if self.settings.insecure.value {
            let mut first = self.listen.value;
            first.set_ip(self.findings.announced.unwrap_or(first.ip()));
            words.push(format!("--seed={first}"));
            "flockwork node --insecure"
        } else {
            "flockwork invite -o id | flockwork node --join -"
        };
        let options = words.iter().map(|word| quoted(word)).collect::<Vec<_>>().join(" ");
        format!(
            "if a node runs here already, this starts a second one: {start} --listen :0 --http 127.0.0.1:0 {options}"
        )
    }

    /// The hint for a node that a seed has refused. `None` if the node has an invite, because the refusal then has the advice.
    pub fn invite_hint(&self) -> Option<String> {
        let seeds = quoted(&self.settings.seeds.value.join(","));
        self.join.is_none().then(|| {
            format!(
                "a seed address gives no trust. Get INVITE from `flockwork invite -o id` on the seed, and run: \
                 FLOCKWORK_JOIN=INVITE flockwork node --seed {seeds}"
            )
        })
    }
}

/// Returns `dir` if it is empty or missing, and else the first such directory of `DIR2`, `DIR3` and so on.
fn unused_dir(dir: &Path) -> PathBuf {
    let (mut candidate, mut number) = (dir.to_owned(), 1);
    while candidate.read_dir().is_ok_and(|mut entries| entries.next().is_some()) {
        number += 1;
        candidate = format!("{}{number}", dir.components().as_path().display()).into();
    }
    candidate
}
