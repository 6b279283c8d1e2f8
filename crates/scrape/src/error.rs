//! Why a configuration cannot be applied.

/// A failure to apply a configuration; what ran before goes on.
#[derive(Debug, thiserror::Error)]
pub enum ScrapeError {
    /// Two jobs have the same name.
    #[error("found multiple scrape configs with job name {0:?}")]
    DuplicateJob(String),
    /// The manager has been shut down.
    #[error("scraping has been shut down")]
    ShutDown,
}
