//! Where the promises end. Each excuse quotes the sentence in docs/concepts/guarantees.md that allows it, and the drill
//! refuses to run if the page no longer says so.

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Excuse {
    pub name: &'static str,
    quote: &'static str,
}

macro_rules! excuses {
    ($($constant:ident: $name:literal, $quote:literal;)*) => {
        $(pub const $constant: Excuse = Excuse { name: $name, quote: $quote };)*
        pub const ALL: &[Excuse] = &[$($constant),*];
    };
}

excuses! {
    ERASED: "the drill has erased the last disk that had the writes",
        "A majority of the members keep their data directories";
    DAMAGED: "the drill has damaged the last file that had the writes",
        "Disks keep the data that they have reported as synced";
    EXPIRED: "the last file that had the writes has expired",
        "Nor can we bring back files that something else has deleted from the target";
    DATABASE_RESTORED: "the drill has restored PostgreSQL to an earlier state",
        "A restore or a recovery from quorum loss creates a new cluster, which may lack the latest writes";
    REPLACED: "the operator has replaced the cluster",
        "once you have replaced the cluster by a restore, a recovery or `--force-new-cluster`";
    LED_BY_ETCD: "the old cluster's leader runs etcd",
        "or whose leader runs etcd";
    UNINFORMED: "the old cluster can reach neither the target nor the new members",
        "A replaced cluster that can reach neither the target nor the new members";
    COPY: "one side is a deliberate copy at a new address",
        "A copy never affects its original";
    REPORTED: "nobody has replaced either side, and status fails",
        "If serving clusters find each other all the same, both go on";
    UNRELATED: "one side is an unrelated cluster",
        "Without `--auto-cluster`, members behave as in etcd";
    UNLISTED: "no --auto-cluster, and no replacement with a target",
        "Without `--auto-cluster`, members behave as in etcd";
    OUT_OF_REACH: "neither side can reach the other through its list",
        "Clusters that can't reach each other don't notice a split";
    FIRST_START: "no target, and no data on a listed member or on one that reaches them",
        "Without a target, losing or not mounting every voter's disk looks like a first start";
    FORCED_EMPTY: "no --auto-cluster, and a member was forced before it had any data",
        "`--force-new-cluster` is obeyed";
    EMPTY_DISK: "no --auto-cluster or --join, and an empty disk",
        "an empty disk starts a new cluster unless you set `--join`";
    NAMESAKE: "a member is out of reach, and another machine has its name and ID",
        "If `status` can't reach a member, it takes the word of that member's peers";
}

/// Panics if an excuse isn't in the guarantees.
pub fn compare_with_guarantees() {
    let page = include_str!("../../../../docs/concepts/guarantees.md");
    let page = Vec::from_iter(page.split_whitespace()).join(" ");
    for Excuse { name, quote } in ALL {
        assert!(
            page.contains(quote),
            "the guarantees no longer excuse that {name}"
        );
    }
}
