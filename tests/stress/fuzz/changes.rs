//! Changes messages at random.

use rand::rngs::StdRng;
use rand::{Rng, RngExt};

/// Bytes at which code often takes another branch. Some of them begin a large number, text or list in MessagePack.
const SPECIAL_BYTES: [u8; 12] = [0x00, 0x01, 0x7f, 0x80, 0xc0, 0xc1, 0xcf, 0xd3, 0xdb, 0xdd, 0xdf, 0xff];

/// Changes one to four parts of a message.
pub fn change(bytes: &mut Vec<u8>, rng: &mut StdRng) {
    for _ in 0..rng.random_range(1..=4) {
        if bytes.is_empty() {
            return bytes.push(rng.random());
        }
        let at = rng.random_range(0..bytes.len());
        let until = rng.random_range(at..bytes.len().min(at + 32)) + 1;
        match rng.random_range(0..8) {
            0 => bytes[at] ^= 1 << rng.random_range(0..8),
            1 => bytes[at] = SPECIAL_BYTES[rng.random_range(0..SPECIAL_BYTES.len())],
            // The highest number, if `at` is within one.
            2 => bytes[at..until].fill(0xff),
            3 => rng.fill_bytes(&mut bytes[at..until]),
            4 => drop(bytes.drain(at..until)),
            5 => bytes.truncate(at),
            6 => {
                let copy = bytes[at..until].to_vec();
                let to = rng.random_range(0..=bytes.len());
                drop(bytes.splice(to..to, copy));
            }
            _ => {
                let copy = bytes[at..until].to_vec();
                let to = rng.random_range(0..=bytes.len() - copy.len());
                bytes[to..to + copy.len()].copy_from_slice(&copy);
            }
        }
    }
}
