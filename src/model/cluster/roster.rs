//! Decides which nodes and tokens belong to a cluster, from signed statements about their keys.
//!
//! The roster is a set of signed statements. Every node stores all of them, and nodes merge their rosters by set union.
//! So both sides of a network partition can admit and revoke nodes, and agree as soon as they meet.
//!
//! ```text
//! founder --Node--> key of node a --Invite--> key of an invite --Node--> key of node b
//! ```
//!
//! - A cluster begins with the *founder*, a key that belongs to no node. Its id names the cluster.
//! - Each further key is introduced by a statement that an earlier key has signed.
//! - An *invite* is a key, too. The private key is in the text that an operator copies to a new machine. The new node
//!   signs its own admission with it, so no secret travels over the network.
//!
//! Which keys are members depends only on the set. Order, repetition and clocks have no influence:
//!
//! 1. A key is *introduced* if it is the founder, or if an introduced key signed a `Node` or `Invite` for it.
//! 2. A key is *revoked* if an introduced key signed a `Revoke` for it.
//! 3. A statement is *valid* if every `Revoke` of its signer lists it in `keep`.
//! 4. A key is *accepted* if it is the founder, or if an accepted key signed a valid `Node` or `Invite` for it.
//! 5. A key is a *member* if an accepted key signed a valid `Node` for it, and it is not revoked.
//!
//! Therefore a further `Revoke` never adds a member, and a revoked key never becomes a member again.
//!
//! A statement does not show when it was signed. So a node refuses an unknown peer whose proof needs an ended invite,
//! although that peer may have joined in time. Such a member shows a *voucher*: a statement that only members have. Each
//! key signs one, and members show it only to the node with that key, and to the nodes that the key has admitted. With
//! the voucher of its invite, a new node recognizes old members. With its own, a node that was away recognizes new ones.
//!
//! The roster also lists the *tokens* with which people and programs use the HTTP interface. A token is valid if an
//! accepted key signed a valid `Token` for it, and it is not revoked. It can sign nothing itself.
//!
//! The roster also has the *secrets* of the cluster: values that jobs get as environment variables. A newer value
//! replaces an older one, which all nodes then drop.
//!
//! This module contains no cryptography. The caller passes only statements whose signatures it has checked.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::encoding;
use crate::id::{KeyId, NodeId};
use crate::time::Timestamp;
use crate::version::Version;

/// A signed statement, as it is stored and sent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Statement {
    /// The public key of the signer (`SubjectPublicKeyInfo`, RFC 5280).
    #[serde(with = "serde_bytes")]
    pub signer: Vec<u8>,
    /// The encoded [`Content`], byte for byte as it was signed.
    #[serde(with = "serde_bytes")]
    pub content: Vec<u8>,
    /// The signature over the id of the cluster, `signer` and `content`.
    #[serde(with = "serde_bytes")]
    pub signature: Vec<u8>,
}

/// The id of a statement. The signature is not part of it, because one content can be signed in several ways.
pub type StatementId = Version;

/// What a person or program with a token may do. Each role includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// See jobs, nodes and outputs. Environment variables and standard input are hidden, and so is all that a job with a secret has written.
    Read,
    /// Also submit, cancel and retry jobs.
    Submit,
    /// Everything: also drain and remove nodes, and create invites and tokens.
    Admin,
}

impl Role {
    /// All roles, beginning with the lowest.
    pub const ALL: [Self; 3] = [Self::Read, Self::Submit, Self::Admin];

    /// The name of the role.
    pub fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Submit => "submit",
            Self::Admin => "admin",
        }
    }
}

impl std::fmt::Display for Role {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.name())
    }
}

impl std::str::FromStr for Role {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let role = Self::ALL.into_iter().find(|role| role.name() == text);
        role.ok_or_else(|| "it must be read, submit or admin".to_owned())
    }
}

/// The rights of a token, with their end.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Permission {
    /// The name of the person or program.
    pub name: String,
    /// The role of its owner.
    pub role: Role,
    /// When the token ends, by the clock of the cluster.
    pub ends_at: Timestamp,
    /// The OS user of jobs that were submitted with the token. `None` gives each attempt a user of its own. An
    /// administrator's jobs then run as the user of their node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub os_user: Option<String>,
    /// The id of the token from which these rights come. For the token of an attempt, this is the token that submitted the
    /// job. It is set when a token is checked, and is no part of a statement.
    #[serde(skip)]
    pub token_id: Option<KeyId>,
}

/// The tokens that a revocation ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenSelection {
    Named(String),
    WithId(KeyId),
}

impl TokenSelection {
    pub fn includes(&self, id: KeyId, permission: &Permission) -> bool {
        match self {
            Self::Named(name) => permission.name == *name,
            Self::WithId(selected) => id == *selected,
        }
    }
}

impl std::fmt::Display for TokenSelection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Named(name) => f.write_str(name),
            Self::WithId(id) => write!(f, "{}", id.short()),
        }
    }
}

/// The largest value of a secret, in bytes.
pub const MAX_SECRET_BYTES: usize = 64 << 10;

/// How many secrets a cluster can have. All of them must fit into one message between nodes.
pub const MAX_SECRETS: usize = 128;

/// Checks the name of a secret, which is also that of an environment variable.
///
/// # Errors
/// The name is invalid. The text says which names are valid.
pub fn check_secret_name(name: &str) -> Result<(), String> {
    let is_variable = name.len() <= 128
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
        && !name.starts_with(|first: char| first.is_ascii_digit())
        && !name.is_empty();
    if !is_variable {
        return Err("must be the name of an environment variable: letters, digits and _, at most 128".to_owned());
    }
    if name.starts_with("FLOCKWORK_") {
        return Err("must not begin with FLOCKWORK_, because the node sets these variables".to_owned());
    }
    Ok(())
}

/// The content of a statement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Content {
    /// Admits the node that has this key.
    Node {
        /// The key of the node.
        key: KeyId,
        /// The id of the node. Operators name it to revoke the key.
        node: NodeId,
    },
    /// Lets everyone who has this private key admit nodes.
    Invite {
        /// The key of the invite.
        key: KeyId,
        /// When the invite ends. The member that a new node contacts checks this by its own clock.
        ends_at: Timestamp,
    },
    /// Lets everyone who has this token use the HTTP interface.
    Token {
        /// The id of the token, a hash of its secret.
        key: KeyId,
        /// The rights of the token.
        permission: Permission,
    },
    /// Sets the value of a secret.
    Secret {
        /// The name of the secret.
        name: String,
        /// The value. `None` removes the secret.
        value: Option<serde_bytes::ByteBuf>,
        /// The time of the change. The latest one counts.
        set_at: Timestamp,
    },
    /// Makes a key or token invalid for ever.
    Revoke {
        /// The key.
        key: KeyId,
        /// The statements of this key that stay valid. All other statements of this key are void, even if the key signs
        /// them later.
        keep: BTreeSet<StatementId>,
        /// Whether the unfinished jobs are cancelled that were submitted with this token.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        cancels_jobs: bool,
    },
    /// Lets members prove to the signer that they have the roster. See [`Roster::accepts_voucher`].
    Voucher,
}

impl Content {
    /// Encodes the content, so that it can be signed.
    ///
    /// # Errors
    /// The content cannot be encoded.
    pub fn encode(&self) -> Result<Vec<u8>, rmp_serde::encode::Error> {
        encoding::to_vec(self)
    }

    /// The key that the statement introduces.
    fn introduced(&self) -> Option<KeyId> {
        match self {
            Self::Node { key, .. } | Self::Invite { key, .. } => Some(*key),
            Self::Token { .. } | Self::Secret { .. } | Self::Revoke { .. } | Self::Voucher => None,
        }
    }
}

impl Statement {
    /// Whether this statement is one of those with which a node joins. The node presents its admission in each handshake,
    /// so they need not spread quickly.
    pub fn belongs_to_join(&self) -> bool {
        matches!(rmp_serde::from_slice(&self.content), Ok(Content::Node { .. } | Content::Voucher))
    }

    pub fn is_voucher(&self) -> bool {
        matches!(rmp_serde::from_slice(&self.content), Ok(Content::Voucher))
    }

    /// The id of this statement.
    pub fn id(&self) -> StatementId {
        // The length separates the two parts.
        let length = (self.signer.len() as u64).to_be_bytes();
        Version::of(&[&length, &self.signer[..], &self.content].concat())
    }
}

/// A statement of the roster, decoded.
#[derive(Debug, Clone)]
struct Entry {
    id: StatementId,
    signer: KeyId,
    /// `None` if only a newer version knows this kind of statement. It is stored and sent on, and has no effect.
    content: Option<Content>,
    statement: Statement,
}

/// The reason why a node may not connect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotAdmitted {
    /// The node belongs to another cluster.
    #[error(
        "cluster {} does not admit nodes of cluster {}: run `flockwork invite` on one of its nodes, and start \
         the new node with --join", ours.short(), theirs.short()
    )]
    OtherCluster {
        /// The cluster of the node that decides.
        ours: KeyId,
        /// The cluster of the other node.
        theirs: KeyId,
    },
    /// The key of the node was revoked.
    #[error("the key of this node was revoked")]
    Revoked,
    /// The invite was revoked.
    #[error("the invite was revoked: run `flockwork invite` again on a member")]
    InviteRevoked,
    /// The invite has ended.
    #[error("the invite ended at {ended_at}, and it is {now} now: run `flockwork invite` again on a member")]
    InviteEnded {
        /// The end of the invite.
        ended_at: Timestamp,
        /// The time of the node that decides.
        now: Timestamp,
    },
    /// The proof of the node leads to no key that this node knows.
    #[error("cluster {} does not know this invite: run `flockwork invite` again on a member", cluster.short())]
    UnknownInvite {
        /// The cluster of the node that decides.
        cluster: KeyId,
    },
}

/// All statements of a cluster that a node knows, and what follows from them.
#[derive(Debug, Clone)]
pub struct Roster {
    founder: KeyId,
    statements: BTreeMap<StatementId, Entry>,
    /// Each accepted key with the statement that introduced it. The founder has none.
    accepted: BTreeMap<KeyId, Option<StatementId>>,
    /// The members with their node ids. A node gets a new id if it loses its database.
    members: BTreeMap<KeyId, BTreeSet<NodeId>>,
    tokens: BTreeMap<KeyId, Permission>,
    /// The latest valid change of each secret.
    secrets: BTreeMap<String, (Timestamp, StatementId)>,
    revoked: BTreeSet<KeyId>,
    revoked_with_jobs: BTreeSet<KeyId>,
    has_had_submitters: bool,
}

impl Roster {
    /// The roster of a new cluster. It has no members yet.
    pub fn new(founder: KeyId) -> Self {
        Self {
            founder,
            statements: BTreeMap::new(),
            accepted: BTreeMap::from([(founder, None)]),
            members: BTreeMap::new(),
            tokens: BTreeMap::new(),
            secrets: BTreeMap::new(),
            revoked: BTreeSet::new(),
            revoked_with_jobs: BTreeSet::new(),
            has_had_submitters: false,
        }
    }

    /// The id of the cluster, which is the key of its founder.
    pub fn cluster(&self) -> KeyId {
        self.founder
    }

    /// All statements.
    pub fn statements(&self) -> impl Iterator<Item = &Statement> {
        self.statements.values().map(|entry| &entry.statement)
    }

    /// Whether the roster has this statement, with this signature.
    pub fn contains(&self, statement: &Statement) -> bool {
        self.statements.get(&statement.id()).is_some_and(|entry| entry.statement == *statement)
    }

    /// The number of keys of nodes that belong to the cluster.
    pub fn member_count(&self) -> usize {
        self.members.len()
    }

    /// The statements that introduce keys. They contain nothing that must stay in the cluster.
    pub fn introductions(&self) -> impl Iterator<Item = &Statement> {
        let introduces = |entry: &&Entry| entry.content.as_ref().and_then(Content::introduced).is_some();
        self.statements.values().filter(introduces).map(|entry| &entry.statement)
    }

    /// A hash over all statements. Equal rosters have equal versions.
    pub fn version(&self) -> Version {
        let ids: Vec<u8> = self.statements.keys().flat_map(|id| id.0.to_be_bytes()).collect();
        Version::of(&ids)
    }

    /// Adds statements, whose signatures the caller has checked. Returns those that were new.
    pub fn merge(&mut self, statements: impl IntoIterator<Item = Statement>) -> Vec<Statement> {
        let mut news = Vec::new();
        for statement in statements {
            let id = statement.id();
            if self.statements.contains_key(&id) {
                continue;
            }
            news.push(statement.clone());
            let signer = KeyId::of(&statement.signer);
            let content = rmp_serde::from_slice(&statement.content).ok();
            self.statements.insert(id, Entry { id, signer, content, statement });
        }
        if !news.is_empty() {
            self.update_members();
            self.drop_old_secrets();
            // A node that still has an old value may send it again and again.
            news.retain(|statement| self.statements.contains_key(&statement.id()));
        }
        news
    }

    /// Removes the values of secrets that newer ones have replaced. Values whose signers were revoked have replaced
    /// nothing.
    fn drop_old_secrets(&mut self) {
        let latest = &self.secrets;
        self.statements.retain(|id, entry| match &entry.content {
            Some(Content::Secret { name, set_at, .. }) => {
                latest.get(name).is_none_or(|latest| (*set_at, *id) >= *latest)
            }
            Some(
                Content::Node { .. }
                | Content::Invite { .. }
                | Content::Token { .. }
                | Content::Revoke { .. }
                | Content::Voucher,
            )
            | None => true,
        });
    }

    /// Computes the accepted keys, the members and the tokens from the statements. See the module's comment for the
    /// rules.
    fn update_members(&mut self) {
        let introduced = self.reach(|_| true);
        let mut revocations = BTreeMap::<KeyId, Vec<&BTreeSet<StatementId>>>::new();
        for entry in self.statements.values() {
            if let Some(Content::Revoke { key, keep, .. }) = &entry.content
                && introduced.contains_key(&entry.signer)
            {
                revocations.entry(*key).or_default().push(keep);
            }
        }
        let is_valid = |entry: &Entry| {
            let of_signer = revocations.get(&entry.signer);
            of_signer.is_none_or(|all| all.iter().all(|keep| keep.contains(&entry.id)))
        };
        let accepted = self.reach(is_valid);
        let mut members = BTreeMap::<KeyId, BTreeSet<NodeId>>::new();
        let mut tokens = BTreeMap::new();
        let mut secrets = BTreeMap::<String, (Timestamp, StatementId)>::new();
        let mut revoked_with_jobs = BTreeSet::new();
        for entry in self.statements.values().filter(|entry| accepted.contains_key(&entry.signer) && is_valid(entry)) {
            match &entry.content {
                Some(Content::Node { key, node }) if !revocations.contains_key(key) => {
                    members.entry(*key).or_default().insert(*node);
                }
                Some(Content::Token { key, permission }) if !revocations.contains_key(key) => {
                    tokens.insert(*key, permission.clone());
                }
                Some(Content::Secret { name, set_at, .. }) => {
                    let change = (*set_at, entry.id);
                    let latest = secrets.entry(name.clone()).or_insert(change);
                    *latest = change.max(*latest);
                }
                Some(Content::Revoke { key, cancels_jobs: true, .. }) => {
                    revoked_with_jobs.insert(*key);
                }
                Some(
                    Content::Node { .. }
                    | Content::Invite { .. }
                    | Content::Token { .. }
                    | Content::Revoke { .. }
                    | Content::Voucher,
                )
                | None => {}
            }
        }
        let revoked = revocations.into_keys().collect();
        (self.accepted, self.members, self.tokens, self.revoked) = (accepted, members, tokens, revoked);
        (self.secrets, self.revoked_with_jobs) = (secrets, revoked_with_jobs);
        let has_had_submitters = self.tokens_ever_made().any(|(_, permission)| permission.role == Role::Submit);
        self.has_had_submitters = has_had_submitters;
    }

    /// Finds all keys that the founder has introduced, directly or through others, by statements that `is_valid`
    /// accepts. Each key has the statement that introduced it.
    fn reach(&self, is_valid: impl Fn(&Entry) -> bool) -> BTreeMap<KeyId, Option<StatementId>> {
        let mut by_signer = BTreeMap::<KeyId, Vec<(KeyId, StatementId)>>::new();
        for entry in self.statements.values().filter(|entry| is_valid(entry)) {
            if let Some(key) = entry.content.as_ref().and_then(Content::introduced) {
                by_signer.entry(entry.signer).or_default().push((key, entry.id));
            }
        }
        let mut reached = BTreeMap::from([(self.founder, None)]);
        let mut open = vec![self.founder];
        while let Some(signer) = open.pop() {
            for (key, id) in by_signer.get(&signer).into_iter().flatten() {
                if !reached.contains_key(key) {
                    reached.insert(*key, Some(*id));
                    open.push(*key);
                }
            }
        }
        reached
    }

    /// Whether the node with this key belongs to the cluster.
    pub fn is_member(&self, key: KeyId) -> bool {
        self.members.contains_key(&key)
    }

    /// Whether the roster names `node` as the node with this key.
    pub fn names(&self, key: KeyId, node: NodeId) -> bool {
        self.members.get(&key).is_some_and(|nodes| nodes.contains(&node))
    }

    /// What the token with this id permits. `None` if it is unknown or revoked.
    pub fn permission(&self, token: KeyId) -> Option<&Permission> {
        self.tokens.get(&token)
    }

    /// Whether this key or token was revoked.
    pub fn was_revoked(&self, key: KeyId) -> bool {
        self.revoked.contains(&key)
    }

    /// The revoked tokens whose jobs are cancelled. Only valid statements count, so a stolen node cancels no jobs after it
    /// was revoked.
    pub fn revoked_with_jobs(&self) -> &BTreeSet<KeyId> {
        &self.revoked_with_jobs
    }

    /// All tokens that are not revoked. Some may have ended.
    pub fn tokens(&self) -> impl Iterator<Item = (KeyId, &Permission)> {
        self.tokens.iter().map(|(key, permission)| (*key, permission))
    }

    /// All tokens, also revoked ones.
    pub fn tokens_ever_made(&self) -> impl Iterator<Item = (KeyId, &Permission)> {
        self.statements.values().filter_map(|entry| {
            let Content::Token { key, permission } = entry.content.as_ref()? else { return None };
            Some((*key, permission))
        })
    }

    /// Whether a token with the role `submit` was ever made. If not, all jobs have been those of administrators.
    pub fn has_had_submitters(&self) -> bool {
        self.has_had_submitters
    }

    /// The names of all secrets, with the time of their last change.
    pub fn secrets(&self) -> impl Iterator<Item = (&str, Timestamp)> {
        self.secrets.iter().filter(|(name, _)| self.secret(name).is_some()).map(|(name, (at, _))| (name.as_str(), *at))
    }

    /// The value of a secret.
    pub fn secret(&self, name: &str) -> Option<&[u8]> {
        let (_, id) = self.secrets.get(name)?;
        match &self.statements.get(id)?.content {
            Some(Content::Secret { value, .. }) => value.as_ref().map(|value| value.as_slice()),
            Some(
                Content::Node { .. }
                | Content::Invite { .. }
                | Content::Token { .. }
                | Content::Revoke { .. }
                | Content::Voucher,
            )
            | None => None,
        }
    }

    /// The keys of a node. It has several if it got a new key.
    pub fn keys_of(&self, node: NodeId) -> Vec<KeyId> {
        self.members.iter().filter(|(_, nodes)| nodes.contains(&node)).map(|(key, _)| *key).collect()
    }

    /// The statements that lead from the founder to `key`. With them, a node proves itself to others that have not
    /// heard of it yet. Empty if the key is not accepted.
    pub fn proof_of(&self, key: KeyId) -> Vec<Statement> {
        let mut proof = Vec::new();
        let mut next = Some(key);
        while let Some(id) = next.and_then(|key| self.accepted.get(&key).copied().flatten()) {
            let Some(entry) = self.statements.get(&id) else { break };
            proof.push(entry.statement.clone());
            next = Some(entry.signer);
        }
        proof
    }

    /// The statements that revoke `key`. A revoked node needs them to know that it must stop.
    pub fn revocations_of(&self, key: KeyId) -> Vec<Statement> {
        let revokes =
            |entry: &&Entry| matches!(&entry.content, Some(Content::Revoke { key: revoked, .. }) if *revoked == key);
        self.statements.values().filter(revokes).map(|entry| entry.statement.clone()).collect()
    }

    /// Decides whether the node with `key` may connect. `theirs` is the cluster that it names, and `proof` are
    /// statements that it has sent, whose signatures the caller has checked. Returns the statements to add.
    ///
    /// # Errors
    /// The node is no member, and the proof does not make it one.
    pub fn admit(
        &self,
        key: KeyId,
        theirs: KeyId,
        proof: Vec<Statement>,
        now: Timestamp,
    ) -> Result<Vec<Statement>, NotAdmitted> {
        if theirs != self.founder {
            return Err(NotAdmitted::OtherCluster { ours: self.founder, theirs });
        }
        if self.is_member(key) {
            return Ok(proof);
        }
        if self.revoked.contains(&key) {
            return Err(NotAdmitted::Revoked);
        }
        let signers: Vec<KeyId> = proof.iter().map(|statement| KeyId::of(&statement.signer)).collect();
        let mut with_proof = self.clone();
        let news = with_proof.merge(proof);
        if !with_proof.is_member(key) {
            return Err(if signers.iter().any(|signer| self.revoked.contains(signer)) {
                NotAdmitted::InviteRevoked
            } else {
                NotAdmitted::UnknownInvite { cluster: self.founder }
            });
        }
        let ended_at =
            |statement: &Statement| with_proof.end_of_invite(KeyId::of(&statement.signer)).filter(|end| *end < now);
        let Some(latest_end) = news.iter().filter_map(ended_at).max() else { return Ok(news) };
        // The holder of an ended invite can still sign anything with it, so the proof must work without such statements.
        let mut with_timely = self.clone();
        with_timely.merge(news.iter().filter(|statement| ended_at(statement).is_none()).cloned());
        if with_timely.is_member(key) { Ok(news) } else { Err(NotAdmitted::InviteEnded { ended_at: latest_end, now }) }
    }

    /// When the invite with this key ends. `None` if the key belongs to no invite. The earliest end counts, because the
    /// holder of the invite can sign a later one.
    fn end_of_invite(&self, invite: KeyId) -> Option<Timestamp> {
        let ends = self.statements.values().filter_map(|entry| {
            let Some(Content::Invite { key, ends_at }) = &entry.content else { return None };
            (*key == invite).then_some(*ends_at)
        });
        ends.min()
    }

    /// The keys that have signed an admission of `key`.
    fn admitters_of(&self, key: KeyId) -> BTreeSet<KeyId> {
        let admits =
            |entry: &&Entry| matches!(entry.content, Some(Content::Node { key: admitted, .. }) if admitted == key);
        self.statements.values().filter(admits).map(|entry| entry.signer).collect()
    }

    /// The vouchers that the node with `key` may see.
    pub fn vouchers_for(&self, key: KeyId) -> Vec<Statement> {
        if !self.is_member(key) {
            return Vec::new();
        }
        let admitters = self.admitters_of(key);
        let is_meant = |entry: &&Entry| {
            matches!(entry.content, Some(Content::Voucher))
                && (entry.signer == key || admitters.contains(&entry.signer))
        };
        self.statements.values().filter(is_meant).map(|entry| entry.statement.clone()).collect()
    }

    /// Whether a peer that shows this voucher to the node with the key `own` has joined before its invite ended.
    pub fn accepts_voucher(&self, own: KeyId, voucher: &Statement, now: Timestamp) -> bool {
        let signer = KeyId::of(&voucher.signer);
        if signer == own {
            return true;
        }
        // Other holders of this node's invite can sign its voucher too, so it counts only while the invite admits them
        // anyway. During the first handshake, the node does not know the end of its invite yet.
        let has_ended = self.end_of_invite(signer).is_some_and(|end| end < now);
        self.admitters_of(own).contains(&signer) && !has_ended && !self.revoked.contains(&signer)
    }

    /// Returns what a member must sign to remove the nodes with these keys.
    ///
    /// These nodes may know every invite, every token, and the founder. So all of them end, too. The nodes that they
    /// have admitted so far stay. Without `keys`, only the invites end.
    pub fn revocation(&self, keys: &[KeyId]) -> Vec<Content> {
        let is_invite = |key: &&KeyId| !self.members.contains_key(*key) && !self.revoked.contains(*key);
        let tokens = self.tokens.keys().filter(|_| !keys.is_empty());
        let keys = keys.iter().chain(self.accepted.keys().filter(is_invite)).chain(tokens);
        let signed_by = |key: KeyId| self.statements.values().filter(move |entry| entry.signer == key);
        keys.map(|key| Content::Revoke {
            key: *key,
            keep: signed_by(*key).map(|entry| entry.id).collect(),
            cancels_jobs: false,
        })
        .collect()
    }
}
