//! Spreads lists and requests about heavy records over several steps, so that a node keeps answering all other messages.
//!
//! - One step serves such requests up to `MAX_WEIGHT_PER_STEP`. The others wait.
//! - The newest request is served first. A request is dropped when its coordinator repeats it, so that the node does not
//!   serve it twice. If the oldest came first, an overloaded node would answer every request too late.

use std::collections::VecDeque;

use flockwork_model::time::Moment;

/// The total [weight](flockwork_model::packed::weight_of) of the requests that one step serves. One page of a list has as much.
pub const MAX_WEIGHT_PER_STEP: usize = 1_024;

/// The requests that wait, and the weight that the present step has served.
#[derive(Debug)]
pub struct HeavyRequests<R> {
    /// Each request with its deadline and its weight.
    waiting: VecDeque<(Moment, usize, R)>,
    served: usize,
}

impl<R> Default for HeavyRequests<R> {
    fn default() -> Self {
        Self { waiting: VecDeque::new(), served: 0 }
    }
}

impl<R> HeavyRequests<R> {
    /// Adds a request that is dropped after `deadline`.
    pub fn insert(&mut self, deadline: Moment, weight: usize, request: R) {
        self.waiting.push_back((deadline, weight, request));
    }

    /// Returns the next request that the present step may serve.
    pub fn poll(&mut self, now: Moment) -> Option<R> {
        while self.waiting.pop_front_if(|(deadline, ..)| *deadline < now).is_some() {}
        let (_, weight, request) = self.waiting.pop_back_if(|_| self.served < MAX_WEIGHT_PER_STEP)?;
        self.served += weight;
        Some(request)
    }

    /// Ends the step. Returns whether requests wait for the next one.
    pub fn end_step(&mut self) -> bool {
        self.served = 0;
        !self.waiting.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn step_serves_the_newest_requests_and_drops_overdue_ones() {
        let at = |second| Moment::START + Duration::from_secs(second);
        let mut requests = HeavyRequests::default();
        (1..=4).for_each(|number| requests.insert(at(number), MAX_WEIGHT_PER_STEP / 2, number));
        assert_eq!([(); 3].map(|()| requests.poll(at(0))), [Some(4), Some(3), None]);
        assert!(requests.end_step());
        assert_eq!([(); 2].map(|()| requests.poll(at(2))), [Some(2), None]);
        assert!(!requests.end_step());
    }
}
