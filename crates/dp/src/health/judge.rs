//! When an application counts as ready, and where it is. Pure.

use std::net::IpAddr;

/// Where a connection was taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    /// Where the Dataplane says.
    Here,
    /// On the same port of a loopback address.
    Elsewhere(IpAddr),
    None,
}

/// What others are to know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Ready(Answer),
    NotReady,
}

/// Answers of one application, and what follows from them.
#[derive(Debug)]
pub(super) struct Judge {
    healthy_threshold: u32,
    unhealthy_threshold: u32,
    /// None: not looked at yet.
    ready: Option<bool>,
    /// Answers in a row that say otherwise.
    against: u32,
    /// Where it answered last.
    place: Answer,
}

impl Judge {
    pub(super) fn new(healthy_threshold: u32, unhealthy_threshold: u32) -> Self {
        let (ready, against, place) = (None, 0, Answer::None);
        Self { healthy_threshold, unhealthy_threshold, ready, against, place }
    }

    /// Whether the application may be at a loopback address. Once it was where the Dataplane says, what
    /// answers there after its death is somebody else.
    pub(super) fn looks_elsewhere(&self) -> bool {
        self.place != Answer::Here
    }

    pub(super) fn is_ready(&self) -> bool {
        self.ready == Some(true)
    }

    /// The address that it has in place of the Dataplane's.
    pub(super) fn found_at(&self) -> Option<IpAddr> {
        match self.place {
            Answer::Elsewhere(ip) => Some(ip),
            Answer::Here | Answer::None => None,
        }
    }

    /// The first answer decides at once, later ones when there are enough of them.
    pub(super) fn take(&mut self, answer: Answer) -> Option<Change> {
        let answers = answer != Answer::None;
        let moved = answers && std::mem::replace(&mut self.place, answer) != answer;
        let threshold = if answers { self.healthy_threshold } else { self.unhealthy_threshold };
        self.against = if self.ready == Some(answers) { 0 } else { self.against + 1 };
        let turned = self.ready.is_none() || self.against >= threshold;
        if turned {
            (self.ready, self.against) = (Some(answers), 0);
        }
        match (self.is_ready(), turned || moved) {
            (_, false) => None,
            (true, true) => Some(Change::Ready(self.place)),
            (false, true) => turned.then_some(Change::NotReady),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const LOCAL: Answer = Answer::Elsewhere(IpAddr::V4(Ipv4Addr::LOCALHOST));

    #[test]
    fn it_takes_some_answers_to_change_a_verdict() {
        let mut judge = Judge::new(2, 3);
        let none = Answer::None;
        let changes: Vec<_> = [
            Answer::Here,
            none,
            none,
            Answer::Here,
            none,
            none,
            none,
            none,
            Answer::Here,
            none,
            Answer::Here,
            Answer::Here,
            Answer::Here,
        ]
        .into_iter()
        .enumerate()
        .filter_map(|(at, answer)| judge.take(answer).map(|change| (at, change)))
        .collect();
        let ready = Change::Ready(Answer::Here);
        assert_eq!(changes, [(0, ready), (6, Change::NotReady), (11, ready)]);
    }

    #[test]
    fn an_application_is_looked_for_until_it_was_where_it_should_be() {
        let mut judge = Judge::new(1, 1);
        assert_eq!(judge.take(Answer::None), Some(Change::NotReady));
        assert!(judge.looks_elsewhere());
        assert_eq!(judge.take(LOCAL), Some(Change::Ready(LOCAL)));
        assert_eq!(judge.found_at(), Some(Ipv4Addr::LOCALHOST.into()));
        assert_eq!(judge.take(Answer::None), Some(Change::NotReady));
        assert!(judge.looks_elsewhere() && judge.found_at().is_some(), "it is to come back there");
        judge.take(LOCAL);
        let here = Answer::Here;
        assert_eq!(
            judge.take(here),
            Some(Change::Ready(here)),
            "the Dataplane's address has the say"
        );
        assert_eq!((judge.looks_elsewhere(), judge.found_at()), (false, None));
    }
}
