//! Holds the key of a node and the roster of its cluster. With them, the node proves that it is a member.
//!
//! - The key is in the file `node-key` of the data directory, and the roster in the file `roster`. Both can be read
//!   only by the user of the node. Everyone who reads the key can act as this node.
//! - The roster has the secrets of the cluster, so its file is encrypted with the key.
//! - The roster decides who belongs to the cluster (`model::roster`). This file checks signatures and writes the disk.
//! - A node accepts all statements that a member sends, because every node runs the commands of other members anyway.
//!   It accepts statements of an unknown node only if they prove that this node was admitted.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use flockwork_model::encoding;
use flockwork_model::id::{KeyId, NodeId};
use flockwork_model::invite::{Invite, Secret, Token};
use flockwork_model::job::Version;
use flockwork_model::roster::{Content, MAX_SECRETS, NotAdmitted, Permission, Role, Roster, Statement, TokenSelection};
use flockwork_model::scale::Scale;
use flockwork_model::time::Timestamp;
use flockwork_model::wire::{Credential, MAX_PROOF_STATEMENTS};

use tokio::sync::watch;

use super::datagram_keys::DatagramKeys;
use super::https::Https;
use super::keys::{FileKey, Key, KeyError, is_genuine};
use super::tls::Tls;
use crate::log::{info, warn};
use crate::private;

/// The reason why a node has no credentials.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    /// A file cannot be read or written.
    #[error("cannot use {}: {error}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        error: io::Error,
    },
    /// A file has an invalid content.
    #[error("{} is damaged: restore it from a backup, or remove it and start with --join and a new invite", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
    },
    /// The data directory belongs to a node of another cluster.
    #[error(
        "this node belongs to cluster {}, and the invite is for cluster {}: use another --data-dir, or remove {} to \
         move the node with its jobs", own.short(), invited.short(), path.display()
    )]
    OtherCluster {
        /// The cluster of the node.
        own: KeyId,
        /// The cluster of the invite.
        invited: KeyId,
        /// The file of the roster.
        path: PathBuf,
    },
    /// The invite has no valid key.
    #[error("{0}")]
    Key(#[from] KeyError),
}

/// The token of a running attempt.
#[derive(Debug, Clone)]
struct AttemptToken {
    permission: Permission,
    /// Whether the job was submitted with a token. The rights of the attempt then end with those of the token's owner.
    is_for_owner: bool,
}

/// The key of a node, and the roster of its cluster.
#[derive(Debug)]
pub struct Credentials {
    key: Key,
    tls: Tls,
    roster: Mutex<Roster>,
    roster_file: PathBuf,
    /// True if the roster has statements that its file lacks.
    is_file_outdated: watch::Sender<bool>,
    /// Locked while the file is written. `roster` is free then: a job can slow the disk, and each request needs the roster.
    writing: Mutex<()>,
    file_key: FileKey,
    /// The tokens of attempts that run here. No other node knows them.
    attempts: Mutex<BTreeMap<KeyId, AttemptToken>>,
    /// See [`Roster::revoked_with_jobs`].
    revoked_with_jobs: watch::Sender<BTreeSet<KeyId>>,
    datagram_keys: DatagramKeys,
    /// True if this is the first start of the node in this cluster.
    is_new: bool,
    signature_checks: AtomicU64,
}

impl Credentials {
    /// Reads the credentials of `node` from its data directory. At the first start, it makes them: the node admits
    /// itself with the key of `invite`. Without an invite, it founds a cluster that no other node can join by itself.
    ///
    /// # Errors
    /// The files cannot be used, or the node belongs to another cluster than the invite.
    pub fn open(dir: &Path, node: NodeId, invite: Option<&Invite>) -> Result<Self, CredentialsError> {
        Self::open_or_move(dir, node, invite, false)
    }

    /// Like [`open`](Self::open). If `may_move`, a node without other members, tokens and secrets also takes the invite of
    /// another cluster. Its old roster stays on disk until [`store`](Self::store).
    pub fn open_or_move(
        dir: &Path,
        node: NodeId,
        invite: Option<&Invite>,
        may_move: bool,
    ) -> Result<Self, CredentialsError> {
        let (key, file_key) = read_key(&dir.join("node-key"))?;
        let roster_file = dir.join("roster");
        let mut known = read_roster(&roster_file, &file_key)?.filter(|roster| roster.is_member(key.id()));
        // An invite without addresses only helps to found a cluster.
        if let (Some(roster), Some(invite)) = (&known, invite)
            && invite.cluster != roster.cluster()
            && !invite.addresses.is_empty()
        {
            let is_used =
                roster.member_count() > 1 || roster.tokens().next().is_some() || roster.secrets().next().is_some();
            if is_used || !may_move {
                let (own, invited) = (roster.cluster(), invite.cluster);
                return Err(CredentialsError::OtherCluster { own, invited, path: roster_file });
            }
            info!("this node was alone, without jobs, tokens or secrets, so it takes the invite of another cluster");
            known = None;
        }
        let is_new = known.is_none();
        let mut roster = match (known, invite) {
            (Some(roster), _) => roster,
            (None, invite) => {
                let (cluster, inviting) = match invite {
                    Some(invite) => (invite.cluster, Key::from_secret(invite.secret)?),
                    None => {
                        let (_, founder) = Key::random();
                        (founder.id(), founder)
                    }
                };
                let mut roster = Roster::new(cluster);
                roster.merge([inviting.sign(cluster, &Content::Node { key: key.id(), node })?]);
                roster
            }
        };
        if roster.is_member(key.id()) && !roster.names(key.id(), node) {
            // The node has lost its database, and so has a new id.
            let cluster = roster.cluster();
            roster.merge([key.sign(cluster, &Content::Node { key: key.id(), node })?]);
        }
        let cluster = roster.cluster();
        roster.merge([key.sign(cluster, &Content::Voucher)?]);
        if let Some(invite) = invite {
            let inviting = Key::from_secret(invite.secret)?;
            // A member signs the voucher of an invite when it makes one. No member has made the founder.
            if inviting.id() == cluster {
                roster.merge([inviting.sign(cluster, &Content::Voucher)?]);
            }
        }
        let revoked_with_jobs = watch::Sender::new(roster.revoked_with_jobs().clone());
        Ok(Self {
            tls: Tls::new(&key)?,
            key,
            roster: Mutex::new(roster),
            roster_file,
            is_file_outdated: watch::Sender::new(false),
            writing: Mutex::default(),
            file_key,
            attempts: Mutex::default(),
            revoked_with_jobs,
            datagram_keys: DatagramKeys::default(),
            is_new,
            signature_checks: AtomicU64::new(0),
        })
    }

    /// Writes the roster. From then on, the node belongs to its cluster and needs no invite. Blocks.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn store(&self) -> Result<(), CredentialsError> {
        let _writing = self.writing.lock();
        let (version, cluster, statements) = {
            let roster = self.roster();
            (roster.version(), roster.cluster(), roster.statements().cloned().collect::<Vec<_>>())
        };
        let failed = |error| CredentialsError::File { path: self.roster_file.clone(), error };
        let content = encoding::to_vec(&(cluster, statements)).map_err(|error| failed(io::Error::other(error)))?;
        private::replace(&self.roster_file, &self.file_key.seal(content)?).map_err(failed)?;
        let roster = self.roster();
        self.is_file_outdated.send_replace(roster.version() != version);
        Ok(())
    }

    fn roster(&self) -> MutexGuard<'_, Roster> {
        self.roster.lock()
    }

    /// Follows whether a restart would lose statements. [`store`](Self::store) changes that.
    pub(crate) fn is_file_outdated(&self) -> watch::Receiver<bool> {
        self.is_file_outdated.subscribe()
    }

    /// Adds statements with valid signatures. They count at once, and the transport writes them. Returns what was new.
    fn add(&self, roster: &mut Roster, statements: Vec<Statement>) -> Vec<Statement> {
        let news = roster.merge(statements);
        if *self.revoked_with_jobs.borrow() != *roster.revoked_with_jobs() {
            self.revoked_with_jobs.send_replace(roster.revoked_with_jobs().clone());
        }
        if !news.is_empty() {
            self.is_file_outdated.send_replace(true);
        }
        news
    }

    /// Follows the revoked tokens whose jobs are cancelled.
    pub fn revoked_with_jobs(&self) -> watch::Receiver<BTreeSet<KeyId>> {
        self.revoked_with_jobs.subscribe()
    }

    /// Whether this is the first start of the node in its cluster.
    pub fn is_new(&self) -> bool {
        self.is_new
    }

    /// Whether this node can prove that it belongs to the cluster. If not, it needs an answer of a member first.
    pub fn is_admitted(&self) -> bool {
        self.is_member(self.key.id())
    }

    /// Whether an administrator has created this token. The tokens of attempts are not in the roster.
    pub fn is_in_roster(&self, token: &Token) -> bool {
        self.roster().permission(token.id()).is_some()
    }

    pub(crate) fn tls(&self) -> &Tls {
        &self.tls
    }

    pub(crate) fn datagram_keys(&self) -> &DatagramKeys {
        &self.datagram_keys
    }

    pub(crate) fn is_member(&self, key: KeyId) -> bool {
        self.roster().is_member(key)
    }

    /// The version of the roster.
    pub(crate) fn roster_version(&self) -> Version {
        self.roster().version()
    }

    /// All statements of the roster.
    pub(crate) fn statements(&self) -> Vec<Statement> {
        self.roster().statements().cloned().collect()
    }

    /// Returns the credential with which this node proves itself to the node with the key `peer`. The other node also
    /// gets what this one knows about it: its vouchers and its own proof, or the statements that revoke its key.
    pub(crate) fn credential(&self, peer: KeyId, refusal: Option<&NotAdmitted>) -> Credential {
        let roster = self.roster();
        let mut own_proof = roster.proof_of(self.key.id());
        if own_proof.is_empty() {
            // Only the member with the invite can complete this proof.
            own_proof.extend(roster.introductions().cloned());
        }
        let mut proof =
            [roster.vouchers_for(peer), own_proof, roster.proof_of(peer), roster.revocations_of(peer)].concat();
        // In an old cluster, both proofs are long, and most of their statements are the same.
        let mut seen = BTreeSet::new();
        proof.retain(|statement| seen.insert(statement.id()));
        proof.truncate(MAX_PROOF_STATEMENTS);
        Credential { cluster: roster.cluster(), proof, refusal: refusal.map(ToString::to_string) }
    }

    /// Checks the credential of the node with `key`, and adds what it proves to the roster. Returns what was new.
    pub(crate) fn admit(
        &self,
        key: KeyId,
        credential: &Credential,
        now: Timestamp,
    ) -> Result<Vec<Statement>, NotAdmitted> {
        let mut roster = self.roster();
        let cluster = roster.cluster();
        let is_signed = |statement: &&Statement| roster.contains(statement) || self.check(cluster, statement);
        let (vouchers, proof): (Vec<_>, Vec<_>) = credential.proof.iter().partition(|statement| statement.is_voucher());
        let genuine: Vec<Statement> = if credential.cluster == cluster {
            proof.into_iter().filter(is_signed).cloned().collect()
        } else {
            Vec::new()
        };
        let vouches =
            |voucher: &&Statement| roster.accepts_voucher(self.key.id(), voucher, now) && self.check(cluster, voucher);
        let admitted = match roster.admit(key, credential.cluster, genuine.clone(), now) {
            Err(NotAdmitted::InviteEnded { .. }) if vouchers.iter().any(vouches) => genuine,
            admitted => admitted?,
        };
        Ok(self.add(&mut roster, admitted))
    }

    /// Handles the credential of a node that does not admit this one. Only a member can say that this node was revoked.
    pub(crate) fn handle_refusal(&self, key: KeyId, credential: Credential) {
        if self.is_member(key) {
            self.merge(credential.proof);
        }
    }

    /// Adds statements that a member has sent. Returns what was new.
    pub(crate) fn merge(&self, mut statements: Vec<Statement>) -> Vec<Statement> {
        let cluster = {
            let roster = self.roster();
            statements.retain(|statement| !roster.contains(statement));
            roster.cluster()
        };
        // A voucher gives no rights. It matters only to the node to which it is shown, and that node checks it.
        statements.retain(|statement| statement.is_voucher() || self.check(cluster, statement));
        self.add(&mut self.roster(), statements)
    }

    /// Checks the signature of a statement. This takes long, so callers leave out those that the roster has.
    fn check(&self, cluster: KeyId, statement: &Statement) -> bool {
        self.signature_checks.fetch_add(1, Ordering::Relaxed);
        is_genuine(cluster, statement)
    }

    /// The number of signatures of other nodes' statements that were checked since the start.
    pub(crate) fn signature_checks(&self) -> u64 {
        self.signature_checks.load(Ordering::Relaxed)
    }

    pub(crate) fn cluster(&self) -> KeyId {
        self.roster().cluster()
    }

    /// Whether the cluster has ever admitted another node that is not revoked.
    pub(crate) fn has_other_members(&self) -> bool {
        self.roster().member_count() > 1
    }

    /// The size of the cluster, by the nodes that were ever admitted and not revoked.
    pub(crate) fn scale(&self) -> Scale {
        Scale(self.roster().member_count())
    }

    /// Makes an invite that admits nodes until `valid_for` is over. Also returns the statements that the other members
    /// must get.
    ///
    /// # Errors
    /// The cryptography library has failed.
    pub(crate) fn invite(
        &self,
        valid_for: Duration,
        addresses: Vec<String>,
        now: Timestamp,
    ) -> Result<(Invite, Timestamp, Vec<Statement>), KeyError> {
        let (secret, invited) = Key::random();
        let ends_at = Timestamp(now.0.saturating_add(u64::try_from(valid_for.as_millis()).unwrap_or(u64::MAX)));
        let mut roster = self.roster();
        let cluster = roster.cluster();
        let statement = self.key.sign(cluster, &Content::Invite { key: invited.id(), ends_at })?;
        let voucher = invited.sign(cluster, &Content::Voucher)?;
        Ok((Invite { cluster, secret, addresses }, ends_at, self.add(&mut roster, vec![statement, voucher])))
    }

    /// Makes a token. Also returns the statement that the other members must get.
    ///
    /// # Errors
    /// The cryptography library has failed.
    pub(crate) fn create_token(
        &self,
        permission: Permission,
        addresses: Vec<String>,
    ) -> Result<(Token, Vec<Statement>), KeyError> {
        let mut roster = self.roster();
        let token = Token { cluster: roster.cluster(), secret: Secret(rand::random()), addresses };
        let statement = self.key.sign(token.cluster, &Content::Token { key: token.id(), permission })?;
        Ok((token, self.add(&mut roster, vec![statement])))
    }

    /// Revokes the selected tokens. `cancels_jobs` also applies to those that were revoked earlier without their jobs.
    /// Returns the statements that the other members must get. `None` if this changes nothing.
    ///
    /// # Errors
    /// The cryptography library has failed.
    pub(crate) fn revoke_token(
        &self,
        tokens: &TokenSelection,
        cancels_jobs: bool,
    ) -> Result<Option<Vec<Statement>>, KeyError> {
        let mut roster = self.roster();
        let is_changed = |key: KeyId, permission: &Permission| {
            let keeps_jobs = permission.role == Role::Submit && !roster.revoked_with_jobs().contains(&key);
            roster.permission(key).is_some() || cancels_jobs && keeps_jobs
        };
        let named = roster
            .tokens_ever_made()
            .filter(|(key, permission)| tokens.includes(*key, permission) && is_changed(*key, permission));
        let contents: Vec<Content> =
            named.map(|(key, _)| Content::Revoke { key, keep: BTreeSet::new(), cancels_jobs }).collect();
        if contents.is_empty() {
            return Ok(None);
        }
        let cluster = roster.cluster();
        let signed: Result<Vec<_>, _> = contents.iter().map(|content| self.key.sign(cluster, content)).collect();
        Ok(Some(self.add(&mut roster, signed?)))
    }

    /// Returns what a token permits. `None` if the token is unknown or revoked. The caller must check its end.
    pub fn permission(&self, token: &Token) -> Option<Permission> {
        let roster = self.roster();
        let Some(AttemptToken { permission, is_for_owner }) = self.attempts().get(&token.id()).cloned() else {
            return Some(Permission { token_id: Some(token.id()), ..roster.permission(token.id())?.clone() });
        };
        let token_id = permission.token_id.unwrap_or_else(|| token.id());
        let permission = Permission { token_id: Some(token_id), ..permission };
        if !is_for_owner {
            return Some(permission);
        }
        // The job acts for the person who has submitted it, so it loses its rights with them. A new token with the same
        // name replaces one that has ended, but not one that was revoked: a thief may have submitted the job.
        if roster.was_revoked(token_id) {
            return None;
        }
        let of_owner =
            roster.tokens().filter(|(_, owner)| owner.name == permission.name && owner.role >= permission.role);
        let ends_at = of_owner.map(|(_, owner)| owner.ends_at).max()?;
        Some(Permission { ends_at, ..permission })
    }

    fn attempts(&self) -> MutexGuard<'_, BTreeMap<KeyId, AttemptToken>> {
        self.attempts.lock()
    }

    /// Makes a token for an attempt that runs on this node. Only this node accepts it, until
    /// [`forget_attempt`](Self::forget_attempt), or until the owner of the job has no valid token any more. `is_for_owner`
    /// is false if the job was submitted without one.
    pub fn admit_attempt(&self, permission: Permission, is_for_owner: bool) -> Token {
        let token = Token { cluster: self.roster().cluster(), secret: Secret(rand::random()), addresses: Vec::new() };
        self.restore_attempt(&token, permission, is_for_owner);
        token
    }

    /// Accepts the token of an attempt that has outlasted a restart of this node.
    pub fn restore_attempt(&self, token: &Token, permission: Permission, is_for_owner: bool) {
        self.attempts().insert(token.id(), AttemptToken { permission, is_for_owner });
    }

    /// Ends the token of an attempt.
    pub fn forget_attempt(&self, token: &Token) {
        self.attempts().remove(&token.id());
    }

    /// Sets or removes a secret. Returns the statement that the other members must get. `None` if there is no secret to
    /// remove, or if there are too many.
    ///
    /// # Errors
    /// The cryptography library has failed.
    pub(crate) fn set_secret(
        &self,
        name: &str,
        value: Option<Vec<u8>>,
        now: Timestamp,
    ) -> Result<Option<Vec<Statement>>, KeyError> {
        let mut roster = self.roster();
        let known = roster.secrets().find(|(known, _)| *known == name).map(|(_, set_at)| set_at);
        if known.is_none() && (value.is_none() || roster.secrets().count() >= MAX_SECRETS) {
            return Ok(None);
        }
        // The clock of this node may be behind that of the node that made the last change.
        let set_at = known.map_or(now, |last| now.max(last + Duration::from_millis(1)));
        let content = Content::Secret { name: name.to_owned(), value: value.map(Into::into), set_at };
        let statement = self.key.sign(roster.cluster(), &content)?;
        Ok(Some(self.add(&mut roster, vec![statement])))
    }

    /// The names of all secrets, with the time of their last change.
    pub fn secrets(&self) -> Vec<(String, Timestamp)> {
        self.roster().secrets().map(|(name, set_at)| (name.to_owned(), set_at)).collect()
    }

    /// The value of a secret.
    pub fn secret(&self, name: &str) -> Option<Vec<u8>> {
        self.roster().secret(name).map(<[u8]>::to_vec)
    }

    /// The permissions of all tokens, also of those that have ended. Their jobs and files may still exist.
    pub fn tokens_ever_made(&self) -> Vec<Permission> {
        self.roster().tokens_ever_made().map(|(_, permission)| permission.clone()).collect()
    }

    /// Whether this token was revoked.
    pub fn was_revoked(&self, token: KeyId) -> bool {
        self.roster().was_revoked(token)
    }

    /// Returns the names that have a token which is not revoked, each with its number of revoked tokens.
    pub fn revocations_by_name(&self) -> BTreeMap<String, usize> {
        let roster = self.roster();
        let mut counts: BTreeMap<String, usize> = roster.tokens().map(|(_, token)| (token.name.clone(), 0)).collect();
        for (_, token) in roster.tokens_ever_made().filter(|(key, _)| roster.was_revoked(*key)) {
            counts.entry(token.name.clone()).and_modify(|count| *count += 1);
        }
        counts
    }

    /// Returns the token to which an imported job belongs: its `old` one if that is of this cluster, else a token with the
    /// role `submit` and this name. A revoked one counts only if there is no other. With `os_user`, the token must name it.
    pub fn token_in_place_of(&self, old: KeyId, name: &str, os_user: Option<&str>) -> Option<KeyId> {
        let roster = self.roster();
        let fitting = roster.tokens_ever_made().filter(|(key, token)| {
            let has_user = os_user.is_none() || token.os_user.as_deref() == os_user;
            *key == old || token.name == name && token.role == Role::Submit && has_user
        });
        fitting.max_by_key(|(key, token)| (*key == old, !roster.was_revoked(*key), token.ends_at)).map(|(key, _)| key)
    }

    /// See [`Roster::has_had_submitters`].
    pub fn has_had_submitters(&self) -> bool {
        self.roster().has_had_submitters()
    }

    /// Returns all tokens that are not revoked, sorted by name. Some may have ended.
    pub fn tokens(&self) -> Vec<Permission> {
        let mut tokens: Vec<Permission> = self.roster().tokens().map(|(_, permission)| permission.clone()).collect();
        tokens.sort();
        tokens
    }

    /// Returns the HTTPS server of this node. Its certificate is valid for `names`, and is stored in the data
    /// directory.
    ///
    /// # Errors
    /// The certificate cannot be made or stored.
    pub fn https(&self, names: &[String]) -> io::Result<Https> {
        let proof = self.roster().proof_of(self.key.id());
        Https::new(&self.key, &proof, names, &self.roster_file.with_file_name("certificate.pem"))
    }

    /// Ends all invites, and removes the keys of `node` if there is one. Returns the statements that the other members
    /// must get. `None` if the roster does not contain the node.
    ///
    /// # Errors
    /// The cryptography library has failed.
    pub(crate) fn revoke(&self, node: Option<NodeId>) -> Result<Option<Vec<Statement>>, KeyError> {
        let mut roster = self.roster();
        let keys = node.map_or_else(Vec::new, |node| roster.keys_of(node));
        if node.is_some() && keys.is_empty() {
            return Ok(None);
        }
        let cluster = roster.cluster();
        let contents = roster.revocation(&keys);
        let signed: Result<Vec<_>, _> = contents.iter().map(|content| self.key.sign(cluster, content)).collect();
        Ok(Some(self.add(&mut roster, signed?)))
    }
}

/// Reads the key of the node, or makes one at the first start. Also returns the key for its files.
fn read_key(path: &Path) -> Result<(Key, FileKey), CredentialsError> {
    let failed = |error| CredentialsError::File { path: path.to_owned(), error };
    let damaged = || CredentialsError::Damaged { path: path.to_owned() };
    match std::fs::read(path) {
        Ok(text) => {
            let bytes = data_encoding::HEXLOWER.decode(text.trim_ascii()).map_err(|_| damaged())?;
            let secret = Secret(bytes.try_into().map_err(|_| damaged())?);
            Ok((Key::from_secret(secret).map_err(|_| damaged())?, FileKey::from_secret(secret)?))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let (secret, key) = Key::random();
            private::replace(path, data_encoding::HEXLOWER.encode(&secret.0).as_bytes()).map_err(failed)?;
            Ok((key, FileKey::from_secret(secret)?))
        }
        Err(error) => Err(failed(error)),
    }
}

/// Reads the roster. `None` at the first start, or if the file is damaged: the node then needs its invite again.
fn read_roster(path: &Path, key: &FileKey) -> Result<Option<Roster>, CredentialsError> {
    let content = match std::fs::read(path) {
        Ok(content) => content,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(CredentialsError::File { path: path.to_owned(), error }),
    };
    // The first builds of version 0.2.0 did not encrypt the file.
    let content = key.open(&content).unwrap_or(content);
    let Ok((cluster, statements)) = rmp_serde::from_slice::<(KeyId, Vec<Statement>)>(&content) else {
        warn!(path = %path.display(), "ignored the roster, because the file is damaged");
        return Ok(None);
    };
    let mut roster = Roster::new(cluster);
    roster.merge(statements.into_iter().filter(|statement| is_genuine(cluster, statement)));
    Ok(Some(roster))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::found_cluster;

    const NOW: Timestamp = Timestamp(1_000_000);
    const HOUR: Duration = Duration::from_secs(3_600);

    struct Member {
        credentials: Credentials,
        dir: tempfile::TempDir,
    }

    fn open(node: u32, invite: &Invite) -> Member {
        let dir = tempfile::tempdir().unwrap();
        Member { credentials: Credentials::open(dir.path(), NodeId(node), Some(invite)).unwrap(), dir }
    }

    /// Lets `caller` present its credential to `called`.
    fn present(caller: &Member, called: &Member, now: Timestamp) -> Result<(), NotAdmitted> {
        let credential = caller.credentials.credential(called.credentials.key.id(), None);
        called.credentials.admit(caller.credentials.key.id(), &credential, now).map(drop)
    }

    fn sync(one: &Member, other: &Member) {
        one.credentials.merge(other.credentials.statements());
        other.credentials.merge(one.credentials.statements());
    }

    fn invite_of(member: &Member, now: Timestamp) -> Invite {
        member.credentials.invite(HOUR, Vec::new(), now).unwrap().0
    }

    /// Lets a new node do its first handshake with `seed`.
    fn greet(node: u32, invite: &Invite, seed: &Member, now: Timestamp) -> Member {
        let new = open(node, invite);
        assert_eq!((present(&new, seed, now), present(seed, &new, now)), (Ok(()), Ok(())));
        assert!(new.credentials.is_admitted());
        new
    }

    fn join(node: u32, inviter: &Member, now: Timestamp) -> Member {
        let new = greet(node, &invite_of(inviter, now), inviter, now);
        sync(&new, inviter);
        new
    }

    /// Lets `caller` present its credential, with further statements that it has signed with the key of `invite`.
    fn present_with(
        caller: &Member,
        invite: &Invite,
        contents: &[Content],
        called: &Member,
        now: Timestamp,
    ) -> Result<(), NotAdmitted> {
        let mut credential = caller.credentials.credential(called.credentials.key.id(), None);
        let key = Key::from_secret(invite.secret).unwrap();
        credential.proof.extend(contents.iter().map(|content| key.sign(invite.cluster, content).unwrap()));
        called.credentials.admit(caller.credentials.key.id(), &credential, now).map(drop)
    }

    #[test]
    fn each_member_admits_nodes_after_the_end_of_its_own_invite() {
        let mut newest = open(0, &found_cluster(Vec::new()));
        for generation in 1..50 {
            newest = join(generation, &newest, NOW + HOUR * 2 * generation);
        }
    }

    #[test]
    fn invite_works_at_any_member_and_whatever_the_clock_of_the_new_node() {
        let founding = found_cluster(Vec::new());
        let first = open(1, &founding);
        let second = join(2, &first, NOW);
        let later = NOW + HOUR * 2;
        let invite = invite_of(&first, later);
        sync(&first, &second);
        greet(3, &invite, &second, later);
        greet(4, &founding, &second, later);
        let ahead = open(5, &invite);
        assert_eq!((present(&ahead, &second, later), present(&second, &ahead, later + HOUR * 9_000)), (Ok(()), Ok(())));
    }

    #[test]
    fn node_that_was_away_accepts_the_members_that_have_joined_meanwhile() {
        let first = open(1, &found_cluster(Vec::new()));
        let away = join(2, &first, NOW);
        let new = join(3, &first, NOW);
        let later = NOW + HOUR * 2;
        assert_eq!((present(&new, &away, later), present(&away, &new, later)), (Ok(()), Ok(())));
    }

    #[test]
    fn roster_that_was_stored_without_vouchers_admits_nodes() {
        let second = join(2, &open(1, &found_cluster(Vec::new())), NOW);
        let mut stored = Roster::new(second.credentials.cluster());
        stored.merge(second.credentials.statements().into_iter().filter(|statement| !statement.is_voucher()));
        *second.credentials.roster() = stored;
        second.credentials.store().unwrap();
        let credentials = Credentials::open(second.dir.path(), NodeId(2), None).unwrap();
        join(3, &Member { credentials, dir: second.dir }, NOW + HOUR * 2);
    }

    #[test]
    fn holder_of_an_ended_invite_gains_nothing_by_signing_with_it() {
        let first = open(1, &found_cluster(Vec::new()));
        let ended = invite_of(&first, NOW);
        let (holder, key) = (open(9, &ended), Key::from_secret(ended.secret).unwrap());
        // Each handshake and each certificate shows such statements.
        holder.credentials.merge(first.credentials.roster().introductions().cloned().collect());
        let sibling = greet(2, &ended, &first, NOW);
        let later = NOW + HOUR * 2;
        let fresh = invite_of(&first, later);
        let joining = open(3, &fresh);
        let ends_at = later + HOUR;
        let contents = [
            Content::Voucher,
            Content::Invite { key: key.id(), ends_at },
            Content::Invite { key: Key::from_secret(fresh.secret).unwrap().id(), ends_at },
        ];
        for called in [&first, &sibling, &joining] {
            let answer = present_with(&holder, &ended, &contents, called, later);
            assert!(matches!(answer, Err(NotAdmitted::InviteEnded { .. })), "{answer:?}");
            assert!(
                !called
                    .credentials
                    .credential(holder.credentials.key.id(), None)
                    .proof
                    .iter()
                    .any(Statement::is_voucher)
            );
        }
        let proof = vec![key.sign(ended.cluster, &Content::Node { key: key.id(), node: NodeId(9) }).unwrap()];
        let as_node =
            first.credentials.admit(key.id(), &Credential { cluster: ended.cluster, proof, refusal: None }, later);
        assert!(
            matches!(as_node, Err(NotAdmitted::InviteEnded { .. })),
            "the key of the invite is no node's: {as_node:?}"
        );
    }

    #[test]
    fn voucher_does_not_help_a_revoked_invite() {
        let first = open(1, &found_cluster(Vec::new()));
        let invite = invite_of(&first, NOW);
        let sibling = greet(2, &invite, &first, NOW);
        first.credentials.revoke(None).unwrap().unwrap();
        sync(&first, &sibling);
        let answer = present_with(&open(3, &invite), &invite, &[Content::Voucher], &sibling, NOW);
        assert_eq!(answer, Err(NotAdmitted::InviteRevoked));
    }

    #[test]
    fn nodes_with_one_founding_invite_admit_each_other() {
        let invite = found_cluster(Vec::new());
        let (one, other) = (open(1, &invite), open(2, &invite));
        assert!(one.credentials.is_admitted() && other.credentials.is_admitted());
        assert_eq!((present(&one, &other, NOW), present(&other, &one, NOW)), (Ok(()), Ok(())));
        let stranger = open(3, &found_cluster(Vec::new()));
        assert!(matches!(present(&stranger, &one, NOW), Err(NotAdmitted::OtherCluster { .. })));
    }

    #[test]
    fn invite_admits_a_node_until_it_ends_or_is_revoked() {
        let member = open(1, &found_cluster(Vec::new()));
        let (invite, ends_at, _) = member.credentials.invite(HOUR, Vec::new(), NOW).unwrap();
        let (early, late, later) = (open(2, &invite), open(3, &invite), open(4, &invite));
        assert!(!early.credentials.is_admitted());
        assert_eq!(present(&early, &member, NOW), Ok(()));
        let answer = member.credentials.credential(early.credentials.key.id(), None);
        early.credentials.admit(member.credentials.key.id(), &answer, NOW).unwrap();
        assert!(early.credentials.is_admitted(), "the member must have sent the missing part of the proof");

        let now = Timestamp(ends_at.0 + 1);
        assert_eq!(present(&late, &member, now), Err(NotAdmitted::InviteEnded { ended_at: ends_at, now }));
        assert_eq!(
            present(&early, &member, now),
            Ok(()),
            "the end of an invite does not concern the node that used it"
        );
        member.credentials.revoke(None).unwrap().unwrap();
        assert_eq!(present(&later, &member, NOW), Err(NotAdmitted::InviteRevoked));
        assert_eq!(present(&early, &member, NOW), Ok(()));
        member.credentials.revoke(Some(NodeId(2))).unwrap().unwrap();
        assert_eq!(present(&early, &member, NOW), Err(NotAdmitted::Revoked));
        let refusal = member.credentials.credential(early.credentials.key.id(), Some(&NotAdmitted::Revoked));
        early.credentials.handle_refusal(later.credentials.key.id(), refusal.clone());
        assert!(early.credentials.is_admitted(), "a stranger must not have any effect");
        early.credentials.handle_refusal(member.credentials.key.id(), refusal);
        assert!(!early.credentials.is_admitted());
    }

    #[test]
    fn token_is_valid_until_it_or_a_node_is_revoked() {
        let founding = found_cluster(Vec::new());
        let (one, other) = (open(1, &founding), open(2, &founding));
        present(&one, &other, NOW).unwrap();
        present(&other, &one, NOW).unwrap();
        let permission = |name: &str| Permission {
            name: name.to_owned(),
            role: Role::Submit,
            ends_at: NOW,
            os_user: None,
            token_id: None,
        };
        let create = |name: &str| {
            let (token, news) = one.credentials.create_token(permission(name), Vec::new()).unwrap();
            other.credentials.merge(news);
            token
        };
        let (alice, ci) = (create("alice"), create("ci"));
        assert_eq!(
            other.credentials.permission(&alice),
            Some(Permission { token_id: Some(alice.id()), ..permission("alice") })
        );
        assert_eq!(other.credentials.permission(&Token { secret: Secret([0; 16]), ..alice.clone() }), None);
        assert_eq!(one.credentials.tokens(), [permission("alice"), permission("ci")]);
        assert_eq!(one.credentials.revoke_token(&TokenSelection::Named("bob".into()), true).unwrap(), None);
        let of_attempt = one.credentials.admit_attempt(one.credentials.permission(&alice).unwrap(), true);
        assert!(one.credentials.permission(&of_attempt).is_some());
        one.credentials.revoke_token(&TokenSelection::Named("alice".into()), true).unwrap().unwrap();
        assert_eq!((one.credentials.permission(&alice), one.credentials.tokens()), (None, vec![permission("ci")]));
        // The end of all invites does not concern tokens. A stolen node may know them.
        one.credentials.revoke(None).unwrap().unwrap();
        assert!(one.credentials.permission(&ci).is_some());
        present(&other, &one, NOW).unwrap();
        one.credentials.revoke(Some(NodeId(2))).unwrap().unwrap();
        assert_eq!(one.credentials.permission(&ci), None);
        assert_eq!(*one.credentials.revoked_with_jobs().borrow(), [alice.id()].into(), "the jobs of ci continue");
        create("alice");
        assert_eq!(one.credentials.permission(&of_attempt), None, "a new token gives no rights to the jobs of a thief");
    }

    #[test]
    fn secret_is_known_to_all_members_and_on_no_disk() {
        let founding = found_cluster(Vec::new());
        let (one, other) = (open(1, &founding), open(2, &founding));
        present(&one, &other, NOW).unwrap();
        present(&other, &one, NOW).unwrap();
        sync(&one, &other);
        let set = |by: &Member, to: &Member, value: Option<&str>, now: Timestamp| {
            let news = by.credentials.set_secret("KEY", value.map(|value| value.as_bytes().to_vec()), now).unwrap();
            to.credentials.merge(news.clone().unwrap());
            news.unwrap()
        };
        let old = set(&one, &other, Some("geheim-1"), NOW);
        set(&other, &one, Some("geheim-2"), Timestamp(5));
        for member in [&one, &other] {
            assert!(member.credentials.merge(old.clone()).is_empty(), "an old value must not return");
            assert_eq!(member.credentials.secret("KEY").as_deref(), Some(&b"geheim-2"[..]));
            member.credentials.store().unwrap();
            let file = std::fs::read(member.dir.path().join("roster")).unwrap();
            assert!(!file.windows(6).any(|bytes| bytes == b"geheim"), "the file contains the secret");
        }
        let restarted = Credentials::open(one.dir.path(), NodeId(1), None).unwrap();
        assert_eq!(restarted.secret("KEY").as_deref(), Some(&b"geheim-2"[..]));
        set(&one, &other, None, NOW);
        assert_eq!((other.credentials.secret("KEY"), other.credentials.secrets()), (None, Vec::new()));
        assert_eq!(other.credentials.set_secret("KEY", None, NOW).unwrap(), None, "there is nothing to remove");
        assert_eq!(one.credentials.roster_version(), other.credentials.roster_version());
    }

    #[test]
    fn restarted_node_needs_no_invite_and_keeps_its_cluster() {
        let invite = found_cluster(Vec::new());
        let Member { credentials, dir } = open(1, &invite);
        credentials.store().unwrap();
        let again = Credentials::open(dir.path(), NodeId(1), None).unwrap();
        assert_eq!((again.key.id(), again.roster_version()), (credentials.key.id(), credentials.roster_version()));
        assert!(!again.is_new() && again.is_admitted());
        let with_new_id = Credentials::open(dir.path(), NodeId(2), None).unwrap();
        assert!(with_new_id.roster().names(credentials.key.id(), NodeId(2)));
        let elsewhere = found_cluster(vec!["10.0.0.1:7071".to_owned()]);
        let refused = Credentials::open(dir.path(), NodeId(1), Some(&elsewhere)).unwrap_err();
        assert!(matches!(refused, CredentialsError::OtherCluster { .. }), "{refused}");
    }
}
