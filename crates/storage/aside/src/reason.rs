//! Why data is set aside. The name of a copy begins with its reason, so it explains itself even without its record.

/// Why data was set aside.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// `recover` or `rejoin` has replaced the member's files.
    Recovery,
    /// `mainstay repair` has replaced a damaged data file.
    Rebuild,
    /// The member has replaced its damaged data file by itself.
    Repair,
    /// A snapshot has replaced a data file that differed from those of other voters.
    Disputed,
    /// `--auto-cluster` has emptied a removed member.
    Removed,
    /// The `--auto-restore` of version 1.2 has installed a backup.
    Restore,
    /// A cache belonged to a journal that has been replaced.
    ReplacedJournal,
    /// A cache has writes that its journal has lost.
    LostWrites,
    /// Nothing shows whether the journal has all the writes of a cache.
    Unverified,
    /// A file is damaged.
    Damaged,
}

impl Reason {
    pub(crate) const ALL: [Reason; 10] = [
        Reason::Recovery,
        Reason::Rebuild,
        Reason::Repair,
        Reason::Disputed,
        Reason::Removed,
        Reason::Restore,
        Reason::ReplacedJournal,
        Reason::LostWrites,
        Reason::Unverified,
        Reason::Damaged,
    ];

    /// The beginning of a folder's name.
    pub(crate) fn prefix(self) -> &'static str {
        match self {
            Reason::Recovery => "before",
            Reason::Rebuild => "before-rebuild",
            Reason::Repair => "before-repair",
            Reason::Disputed => "disputed",
            Reason::Removed => "removed-member",
            Reason::Restore => "replaced-by-restore",
            Reason::ReplacedJournal => "replaced-journal",
            Reason::LostWrites => "lost-writes",
            Reason::Unverified => "unverified-cache",
            Reason::Damaged => "damaged-cache",
        }
    }

    /// Completes the sentence "It was set aside because ...".
    pub fn text(self) -> &'static str {
        match self {
            Reason::Recovery => "'mainstay recover' replaced it",
            Reason::Rebuild => "it was damaged, and was repaired by hand",
            Reason::Repair => "it was damaged, and the member repaired itself",
            Reason::Disputed => "it differed from the data of other voters, and a snapshot replaced it",
            Reason::Removed => "the member was removed from its cluster",
            Reason::Restore => "--auto-restore replaced it with a backup",
            Reason::ReplacedJournal => "the journal was replaced, and may lack some of its writes",
            Reason::LostWrites => "it has writes that the journal has lost",
            Reason::Unverified => "the member couldn't verify that the journal has all of its writes",
            Reason::Damaged => "it was damaged",
        }
    }
}
