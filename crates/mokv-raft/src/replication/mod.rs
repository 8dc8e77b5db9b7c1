//! Carries log entries and commits from the leader to its followers, and measures how far behind they are.

pub mod admission;
pub(crate) mod commit_news;
pub(crate) mod early_commit;
pub(crate) mod handlers;
pub(crate) mod lag;
pub mod network;
pub(crate) mod unanswered;
