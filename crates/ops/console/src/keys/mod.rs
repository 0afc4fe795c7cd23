//! The API calls behind the Keys, Watch and Leases pages.
//!
//! The handlers read keys only through [`store::Store`], which checks permissions and masks values. They need no
//! quorum, except for changes and for the remaining time of leases.

pub(crate) mod edit;
pub(crate) mod history;
pub(crate) mod leases;
pub(crate) mod list;
pub(crate) mod one;
mod parts;
mod store;
pub(crate) mod writers;
