//! Errors of applying a scrape configuration.

/// A failure to apply a configuration. The previous configuration keeps running.
#[derive(Debug, thiserror::Error)]
pub enum ScrapeError {
    /// Two scrape jobs have the same name.
    #[error("found multiple scrape configs with job name {0:?}")]
    DuplicateJob(String),
    /// The manager has been shut down.
    #[error("scraping has been shut down")]
    ShutDown,
}
