//! The checks of the promises. `docs/testing.md` lists them.

pub(super) mod guards;
pub(super) mod healing;
pub(super) mod history;
pub(super) mod probe;
pub(super) mod status;
pub(super) mod workloads;
