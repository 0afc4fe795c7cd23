//! The API calls behind the Keys, Watch and Leases pages.
//!
//! The handlers read keys only through [`store::Store`], which checks permissions and masks values. They work without a
//! quorum, except when they make a change or look up a lease's remaining time.

pub(crate) mod changes;
pub(crate) mod edit;
pub(crate) mod history_command;
pub(crate) mod leases;
pub(crate) mod list;
pub(crate) mod one;
pub(crate) mod parts;
mod store;
pub(crate) mod writers;
