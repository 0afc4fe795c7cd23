//! Pure functions for majority quorums, used to decide elections and to find the commit index. Joint quorums aren't
//! supported.

/// The result of an election so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VoteResult {
    /// A quorum granted its votes.
    Won,
    /// So many voters refused that a quorum can no longer be reached.
    Lost,
    /// More votes are needed.
    Pending,
}

/// The size of a quorum.
pub(crate) fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// Counts the votes, with one item for each voter; `None` is a voter that has not answered. An election without voters
/// is lost.
pub(crate) fn vote_result(votes: impl Iterator<Item = Option<bool>>) -> VoteResult {
    let mut voters = 0;
    let mut granted = 0;
    let mut missing = 0;
    for vote in votes {
        voters += 1;
        match vote {
            Some(true) => granted += 1,
            Some(false) => {}
            None => missing += 1,
        }
    }
    let needed = majority(voters);
    if granted >= needed {
        VoteResult::Won
    } else if granted + missing >= needed {
        VoteResult::Pending
    } else {
        VoteResult::Lost
    }
}

/// The highest number that a majority of voters has reached, or 0 if there are no voters. `numbers` has one element per
/// voter, and is sorted in place.
pub(crate) fn reached(numbers: &mut [u64]) -> u64 {
    if numbers.is_empty() {
        return 0;
    }
    numbers.sort_unstable();
    numbers[numbers.len() - majority(numbers.len())]
}

#[cfg(test)]
mod tests {
    use super::{VoteResult, reached, vote_result};

    #[test]
    fn a_quorum_has_reached_the_number() {
        let check =
            |numbers: &[u64], expected| assert_eq!(reached(&mut numbers.to_vec()), expected, "{numbers:?}");
        check(&[], 0);
        check(&[7], 7);
        check(&[7, 3], 3);
        check(&[7, 3, 5], 5);
        check(&[9, 0, 0], 0);
        check(&[4, 9, 9, 1], 4);
        check(&[9, 8, 7, 1, 2], 7);
    }

    #[test]
    fn an_election_is_won_lost_or_pending() {
        let check = |votes: &str, expected| {
            let votes = votes.chars().map(|vote| match vote {
                'y' => Some(true),
                'n' => Some(false),
                _ => None,
            });
            assert_eq!(vote_result(votes), expected);
        };
        check("", VoteResult::Lost);
        check("y", VoteResult::Won);
        check("n", VoteResult::Lost);
        check("?", VoteResult::Pending);
        check("y?", VoteResult::Pending);
        check("yn", VoteResult::Lost);
        check("yy?", VoteResult::Won);
        check("yn?", VoteResult::Pending);
        check("nn?", VoteResult::Lost);
        check("yy??", VoteResult::Pending);
        check("yynn", VoteResult::Lost);
        check("yyynn", VoteResult::Won);
    }
}
