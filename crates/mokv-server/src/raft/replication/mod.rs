//! Carries log entries and commits from the leader to its followers, and measures how far behind they are.

pub mod admission;
pub(super) mod commit_news;
pub(super) mod early_commit;
pub(super) mod handlers;
pub(super) mod lag;
pub mod network;
pub(super) mod unanswered;
