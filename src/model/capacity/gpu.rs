//! Describes the GPUs of a node, and chooses which of them a job gets.
//!
//! - A job needs a part of one GPU, or whole GPUs. Two GPUs that are half free do not serve a job that needs a whole
//!   one.
//! - Parts are filled up: of the GPUs with enough free capacity, a job gets the one with the least. So whole GPUs stay
//!   free for other jobs.
//! - Of equally free GPUs, a job gets one of which no other program holds memory.
//! - The position of a GPU in a [`GpuShares`] is its position in the list of the node's GPUs.

use serde::{Deserialize, Serialize};

use super::resources::{Gpus, Memory};
use crate::encoding::at_most;

/// The maximum number of GPUs that a node offers, and that a job can need.
pub const MAX_GPUS: usize = 64;

/// The maximum length of the index and the model of a GPU, in bytes.
pub const MAX_GPU_TEXT_BYTES: usize = 64;

/// A whole GPU, in thousandths.
const WHOLE: u16 = 1_000;

/// A GPU that a node offers to jobs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gpu {
    /// The GPU as `CUDA_VISIBLE_DEVICES` names it: its index in the order of the PCI addresses, or its UUID.
    pub index: String,
    /// The model, for example `NVIDIA H200`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub model: Option<String>,
    /// The memory of the GPU.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<Memory>,
}

/// The GPUs that a node does not give out, or only as the last ones. Each field has one bit for each position.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WithheldGpus {
    /// Processes outside of flockwork use them.
    pub foreign: u64,
    /// The driver reports an error.
    pub faulty: u64,
    /// The driver has not yet told their state.
    pub unchecked: u64,
    /// Processes outside of flockwork hold some of their memory. Only the node itself chooses GPUs, so this is not sent.
    #[serde(skip)]
    pub partly_used: u64,
}

impl WithheldGpus {
    /// Why the GPU at this position is not given out.
    pub fn reason(self, position: usize) -> Option<&'static str> {
        let reasons = [
            (self.faulty, "the driver reports an error"),
            (self.foreign, "other processes use it"),
            (self.unchecked, "nvidia-smi has not answered yet"),
        ];
        reasons.into_iter().find(|(bits, _)| position < MAX_GPUS && bits >> position & 1 == 1).map(|(_, why)| why)
    }
}

impl Gpu {
    /// Whether the GPU has at least this memory. Its size is rounded up to GiB: a card that is sold with 24 reports 23.99.
    pub fn has_memory(&self, wanted: Memory) -> bool {
        self.memory.is_some_and(|own| own.bytes.div_ceil(1 << 30) >= wanted.bytes.div_ceil(1 << 30))
    }

    /// The value of the label `gpu.model`, for example `h200` for an `NVIDIA H200`. Jobs can require it.
    pub fn model_label(&self) -> Option<String> {
        let model = self.model.as_deref()?.to_ascii_lowercase();
        let model = model.strip_prefix("nvidia ").unwrap_or(&model);
        let words = model.split(|c: char| !c.is_ascii_alphanumeric() && c != '.').filter(|word| !word.is_empty());
        Some(words.collect::<Vec<_>>().join("-")).filter(|label| !label.is_empty())
    }
}

/// A share of each GPU, in thousandths: the capacity of a node, the free or the used part of it, or the need of a job.
///
/// In the need of a job, the positions have no meaning until [`choose`](Self::choose) has chosen the GPUs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct GpuShares(#[serde(deserialize_with = "at_most::<_, _, MAX_GPUS>")] Vec<u16>);

impl GpuShares {
    /// All of `number` GPUs.
    pub fn whole(number: usize) -> Self {
        Self(vec![WHOLE; number.min(MAX_GPUS)])
    }

    /// These shares, but none of the GPUs whose positions are not `wanted`.
    #[must_use]
    pub fn only(mut self, wanted: impl Fn(usize) -> bool) -> Self {
        self.0.iter_mut().enumerate().filter(|(position, _)| !wanted(*position)).for_each(|(_, share)| *share = 0);
        self
    }

    /// The need of a job that asks for `gpus`: a part of one GPU, or whole GPUs. More than that is rounded up.
    pub fn needed(gpus: Gpus) -> Self {
        match u16::try_from(gpus.millis) {
            Ok(0) => Self::default(),
            Ok(part) if part < WHOLE => Self(vec![part]),
            Ok(_) | Err(_) => Self::whole(gpus.millis.div_ceil(WHOLE.into()) as usize),
        }
    }

    /// Whether there is no GPU.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The number of GPUs.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// The share of the GPU at this position.
    pub fn share(&self, position: usize) -> Gpus {
        Gpus { millis: self.at(position).into() }
    }

    /// The sum of all shares.
    pub fn total(&self) -> Gpus {
        Gpus { millis: self.0.iter().map(|share| u32::from(*share)).sum() }
    }

    /// The positions of the GPUs of which there is any share.
    pub fn positions(&self) -> impl Iterator<Item = usize> {
        self.0.iter().enumerate().filter(|(_, share)| **share > 0).map(|(position, _)| position)
    }

    /// Whether `need` fits into these free shares.
    pub fn fits(&self, need: &Self) -> bool {
        need.is_empty() || self.choose(need).minus(self).positions().next().is_none()
    }

    /// Chooses a GPU for each share of `need` out of these free shares, and returns the shares at their positions.
    ///
    /// If no GPU has enough free capacity for a share, the one with the most is chosen. The result then exceeds the free
    /// shares. A hold needs this: it keeps the GPUs that will probably be free first.
    #[must_use]
    pub fn choose(&self, need: &Self) -> Self {
        self.choose_avoiding(need, 0)
    }

    /// Like [`choose`](Self::choose), but of equally free GPUs, those with a bit in `avoided` come last.
    #[must_use]
    pub fn choose_avoiding(&self, need: &Self, avoided: u64) -> Self {
        let mut chosen = vec![0; self.len().max(need.len())];
        for share in need.0.iter().copied().filter(|share| *share > 0) {
            let unused = || chosen.iter().enumerate().filter(|(_, used)| **used == 0).map(|(position, _)| position);
            let fullest = unused()
                .filter(|position| self.at(*position) >= share)
                .min_by_key(|at| (self.at(*at), avoided >> at & 1));
            let best = fullest.or_else(|| unused().rev().max_by_key(|position| self.at(*position)));
            if let Some(place) = best.and_then(|position| chosen.get_mut(position)) {
                *place = share;
            }
        }
        Self(chosen)
    }

    /// Takes the GPUs of up to `jobs` jobs that each need `need` out of these free shares. Returns how many jobs fit, and
    /// what they leave.
    pub fn take(&self, need: &Self, jobs: u32) -> (u32, Self) {
        let mut left = self.clone();
        let mut rest = jobs;
        match need.0.as_slice() {
            [] | [0] => return (jobs, left),
            [part] => {
                for free in &mut left.0 {
                    let taken = rest.min(u32::from(*free / part));
                    *free -= taken as u16 * part;
                    rest -= taken;
                }
            }
            whole => {
                let free = left.0.iter_mut().filter(|free| **free >= WHOLE).collect::<Vec<_>>();
                let taken = rest.min((free.len() / whole.len()) as u32);
                free.into_iter().take(taken as usize * whole.len()).for_each(|free| *free = 0);
                rest -= taken;
            }
        }
        (jobs - rest, left)
    }

    /// The sum of both, for each GPU.
    #[must_use]
    pub fn plus(&self, more: &Self) -> Self {
        let longest = self.len().max(more.len());
        Self((0..longest).map(|position| self.at(position).saturating_add(more.at(position))).collect())
    }

    /// The difference of both, for each GPU. Each share is at least zero.
    #[must_use]
    pub fn minus(&self, used: &Self) -> Self {
        Self(self.0.iter().enumerate().map(|(position, all)| all.saturating_sub(used.at(position))).collect())
    }

    fn at(&self, position: usize) -> u16 {
        self.0.get(position).copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shares(shares: &[u16]) -> GpuShares {
        GpuShares(shares.to_vec())
    }

    fn needed(millis: u32) -> GpuShares {
        GpuShares::needed(Gpus { millis })
    }

    #[test]
    fn label_names_the_model_in_lower_case() {
        let label =
            |model: &str| Gpu { index: "0".to_owned(), model: Some(model.to_owned()), memory: None }.model_label();
        assert_eq!(label("NVIDIA H200"), Some("h200".to_owned()));
        assert_eq!(label("NVIDIA GeForce RTX 4090 (OEM)"), Some("geforce-rtx-4090-oem".to_owned()));
        assert_eq!(label("NVIDIA "), None);
    }

    #[test]
    fn parts_fill_up_one_gpu_before_the_next() {
        let mut free = GpuShares::whole(3);
        let positions: Vec<usize> = (0..5)
            .map(|_| {
                let chosen = free.choose(&needed(500));
                free = free.minus(&chosen);
                chosen.positions().next().unwrap()
            })
            .collect();
        assert_eq!((positions, free), (vec![0, 0, 1, 1, 2], shares(&[0, 0, 500])));
    }

    #[test]
    fn avoided_gpu_comes_last_but_parts_still_fill_it_up() {
        let free = GpuShares::whole(3);
        assert_eq!(free.choose_avoiding(&needed(2_000), 0b001), shares(&[0, 1_000, 1_000]));
        assert_eq!(free.choose_avoiding(&needed(2_000), 0b011), shares(&[1_000, 0, 1_000]));
        assert_eq!(shares(&[500, 1_000]).choose_avoiding(&needed(500), 0b01), shares(&[500, 0]));
    }

    #[test]
    fn jobs_are_taken_until_no_gpu_serves_another() {
        let free = shares(&[500, 1_000, 700, 1_000]);
        assert_eq!(free.take(&needed(300), 9), (9, shares(&[200, 100, 100, 100])));
        assert_eq!(free.take(&needed(1_000), 9), (2, shares(&[500, 0, 700, 0])));
        assert_eq!(free.take(&needed(2_000), 9), (1, shares(&[500, 0, 700, 0])));
        assert_eq!(free.take(&needed(0), 9), (9, free.clone()));
    }

    #[test]
    fn whole_gpus_must_be_entirely_free() {
        let free = shares(&[500, 1_000, 500, 1_000]);
        assert!(free.fits(&needed(2_000)) && !free.fits(&needed(3_000)));
        assert_eq!(free.choose(&needed(2_000)), shares(&[0, 1_000, 0, 1_000]));
        assert!(!shares(&[500, 500]).fits(&needed(1_000)));
        assert!(!GpuShares::default().fits(&needed(1)) && GpuShares::default().fits(&needed(0)));
    }

    #[test]
    fn job_that_does_not_fit_gets_the_freest_gpus() {
        let free = shares(&[0, 250, 1_000, 500]);
        assert_eq!(free.choose(&needed(3_000)), shares(&[0, 1_000, 1_000, 1_000]));
        assert_eq!(free.choose(&needed(5_000)).len(), 5, "the node has too few");
    }

    #[test]
    fn used_shares_are_given_back_exactly() {
        let (capacity, half) = (GpuShares::whole(2), shares(&[0, 500]));
        let used = GpuShares::default().plus(&half).plus(&half);
        assert_eq!(capacity.minus(&used), shares(&[1_000, 0]));
        assert_eq!(used.minus(&half).total(), Gpus { millis: 500 });
    }
}
