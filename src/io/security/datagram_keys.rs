//! Encrypts the datagrams between nodes with keys that both ends derive from a TLS connection.
//!
//! Network Time Security (RFC 8915) protects UDP in the same way.
//!
//! - Each connection gives one key for each direction, and each key an id. Keys exist only in memory.
//! - A node sends with the newest key for an address that the other end certainly has. It accepts several older ones,
//!   because both ends can have opened a connection at the same time.
//! - The keys stay when their connection ends. So probes still test the network.
//! - A counter makes every datagram unique, and a repeated one is dropped.
//!
//! ```text
//! byte 0..8: id of the key   8..16: counter   16..: encrypted payload   last 16: tag
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use parking_lot::{Mutex, MutexGuard};

use super::tls::ExportedKey;
use flockwork_model::id::KeyId;

/// The bytes of the key's id and of the counter.
const HEADER_BYTES: usize = 16;
/// The number of bytes that encryption adds to a payload.
pub(super) const OVERHEAD_BYTES: usize = HEADER_BYTES + 16;
/// The number of addresses to which this node can send at a time.
const MAX_ADDRESSES: usize = 8_192;
/// The number of keys that are accepted at a time. Each connection brings one.
const MAX_ACCEPTED: usize = 4 * MAX_ADDRESSES;
/// A datagram may arrive after this many later ones.
const REPLAY_WINDOW: u64 = u128::BITS as u64;

/// The keys for the datagrams of all peers.
#[derive(Debug, Default)]
pub(crate) struct DatagramKeys(Mutex<Keys>);

#[derive(Debug, Default)]
struct Keys {
    sending: BTreeMap<SocketAddr, SendingKey>,
    accepted: BTreeMap<[u8; 8], AcceptedKey>,
    /// The ids in `accepted`, oldest first.
    order: VecDeque<[u8; 8]>,
}

#[derive(Debug)]
struct SendingKey {
    id: [u8; 8],
    key: LessSafeKey,
    next: u64,
}

#[derive(Debug)]
struct AcceptedKey {
    key: LessSafeKey,
    /// The key of the node that sends.
    sender: KeyId,
    /// The address at which that node listens.
    addr: SocketAddr,
    /// The key for answers, until the first datagram has arrived. Only then it is certain that the caller has the keys.
    unconfirmed: Option<SendingKey>,
    received: ReplayWindow,
}

/// The counters that have arrived: the highest one, and the 127 before it as bits.
#[derive(Debug, Default)]
struct ReplayWindow {
    highest: u64,
    seen: u128,
}

impl ReplayWindow {
    /// Records `counter`. Returns false if it has arrived before, or is too old to tell.
    fn admit(&mut self, counter: u64) -> bool {
        if counter > self.highest {
            let ahead = u32::try_from(counter - self.highest).unwrap_or(u32::MAX);
            self.seen = self.seen.checked_shl(ahead).unwrap_or(0) | 1;
            self.highest = counter;
            return true;
        }
        let behind = self.highest - counter;
        if behind >= REPLAY_WINDOW || self.seen & 1 << behind != 0 {
            return false;
        }
        self.seen |= 1 << behind;
        true
    }
}

impl Keys {
    fn send_with(&mut self, addr: SocketAddr, key: Option<SendingKey>) {
        let Some(key) = key else { return };
        self.sending.insert(addr, key);
        if self.sending.len() > MAX_ADDRESSES {
            self.sending.pop_first();
        }
    }
}

fn split(exported: ExportedKey) -> Option<([u8; 8], LessSafeKey)> {
    let (id, key) = exported.split_first_chunk()?;
    Some((*id, LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, key).ok()?)))
}

fn nonce(counter: u64) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[NONCE_LEN - 8..].copy_from_slice(&counter.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}

impl DatagramKeys {
    fn keys(&self) -> MutexGuard<'_, Keys> {
        self.0.lock()
    }

    /// Starts to use the keys of a new connection with the node that has the key `peer` and listens at `addr`.
    /// `is_caller` is true if this node has opened the connection.
    pub(crate) fn add(
        &self,
        (peer, addr): (KeyId, SocketAddr),
        is_caller: bool,
        sending: ExportedKey,
        accepted: ExportedKey,
    ) {
        let (Some((id, key)), Some((accepted_id, accepted))) = (split(sending), split(accepted)) else {
            return;
        };
        let mut keys = self.keys();
        let mut sending = Some(SendingKey { id, key, next: 1 });
        if is_caller || !keys.sending.contains_key(&addr) {
            keys.send_with(addr, sending.take());
        }
        let received = ReplayWindow::default();
        let accepted = AcceptedKey { key: accepted, sender: peer, addr, unconfirmed: sending, received };
        keys.accepted.insert(accepted_id, accepted);
        keys.order.push_back(accepted_id);
        if keys.order.len() > MAX_ACCEPTED
            && let Some(oldest) = keys.order.pop_front()
        {
            keys.accepted.remove(&oldest);
        }
    }

    /// Encrypts a payload for the node at `addr`. Returns `None` if there is no key for it yet.
    pub(crate) fn seal(&self, addr: SocketAddr, payload: &[u8]) -> Option<Vec<u8>> {
        let mut keys = self.keys();
        let sending = keys.sending.get_mut(&addr)?;
        let counter = sending.next;
        sending.next = counter.checked_add(1)?;
        let header = [sending.id, counter.to_be_bytes()].concat();
        let mut encrypted = Vec::with_capacity(payload.len() + OVERHEAD_BYTES);
        encrypted.extend_from_slice(payload);
        sending.key.seal_in_place_append_tag(nonce(counter), Aad::from(&header), &mut encrypted).ok()?;
        Some([header, encrypted].concat())
    }

    /// Decrypts a datagram. Returns its payload, and the key and address of its sender. Returns `None` if the datagram
    /// was not made with an accepted key, or has arrived before.
    pub(crate) fn open(&self, datagram: &[u8]) -> Option<(Vec<u8>, KeyId, SocketAddr)> {
        let (header, encrypted) = datagram.split_at_checked(HEADER_BYTES)?;
        let (id, counter) = header.split_first_chunk::<8>()?;
        let counter = u64::from_be_bytes(counter.try_into().ok()?);
        let mut keys = self.keys();
        let accepted = keys.accepted.get_mut(id)?;
        let mut payload = encrypted.to_vec();
        let length = accepted.key.open_in_place(nonce(counter), Aad::from(header), &mut payload).ok()?.len();
        payload.truncate(length);
        if !accepted.received.admit(counter) {
            return None;
        }
        let (sender, addr, confirmed) = (accepted.sender, accepted.addr, accepted.unconfirmed.take());
        keys.send_with(addr, confirmed);
        Some((payload, sender, addr))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn datagram_is_accepted_once_and_unchanged() {
        let (one, other) = (DatagramKeys::default(), DatagramKeys::default());
        let [here, there]: [SocketAddr; 2] = [1, 2].map(|port| ([127, 0, 0, 1], port).into());
        let (forward, back) = ([1; 40], [2; 40]);
        one.add((KeyId(2), there), true, forward, back);
        other.add((KeyId(1), here), false, back, forward);
        assert_eq!(one.seal(here, b"hi"), None, "there is no key for this address");

        let sealed: Vec<Vec<u8>> = (0..300).map(|_| one.seal(there, b"hi").unwrap()).collect();
        assert_eq!(sealed[0].len(), 2 + OVERHEAD_BYTES);
        let opened = Some((b"hi".to_vec(), KeyId(1), here));
        for at in [0, 2, 1, 150, 140] {
            assert_eq!(other.open(&sealed[at]), opened, "{at}");
            assert_eq!(other.open(&sealed[at]), None, "{at} was repeated");
        }
        assert_eq!(other.open(&sealed[3]), None, "it is too old");
        for at in 0..sealed[299].len() {
            let mut changed = sealed[299].clone();
            changed[at] ^= 1;
            assert_eq!(other.open(&changed), None, "byte {at} was changed");
        }
        assert_eq!(other.open(&sealed[299]), opened);
        assert_eq!(one.open(&sealed[299]), None, "the other direction has another key");
        assert_eq!(other.open(b""), None);
    }

    #[test]
    fn called_node_uses_new_keys_only_when_the_caller_has_them() {
        let (caller, called) = (DatagramKeys::default(), DatagramKeys::default());
        let [here, there]: [SocketAddr; 2] = [1, 2].map(|port| ([127, 0, 0, 1], port).into());
        caller.add((KeyId(2), there), true, [1; 40], [2; 40]);
        called.add((KeyId(1), here), false, [2; 40], [1; 40]);
        // The caller gives up during the second handshake.
        called.add((KeyId(1), here), false, [4; 40], [3; 40]);
        assert!(caller.open(&called.seal(here, b"hi").unwrap()).is_some());
        caller.add((KeyId(2), there), true, [5; 40], [6; 40]);
        called.add((KeyId(1), here), false, [6; 40], [5; 40]);
        assert!(called.open(&caller.seal(there, b"hi").unwrap()).is_some());
        let answer = called.seal(here, b"hi").unwrap();
        assert_eq!(answer[..8], [6; 8]);
        assert!(caller.open(&answer).is_some());
    }
}
