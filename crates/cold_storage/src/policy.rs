//! Decides which of a node's day files move to the bucket, and which come back.

use replication::DiskRoom;

/// Above this percentage of `retention-size`, days move to the bucket before they are due. It is
/// below the percentage at which imports wait.
const EARLY_MOVE_PERCENT: u64 = 85;
/// Days that need not be cold come back only up to this percentage, so that they then stay.
const RETURN_PERCENT: u64 = 75;
/// The number of a shard's due files that may be whole before more are downloaded for a rewrite.
const MAX_WHOLE_FOR_REWRITES: usize = 4;

/// What the decision depends on about a day file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FileFacts {
    pub(crate) shard: u32,
    pub(crate) day: i64,
    /// The size with samples.
    pub(crate) bytes: u64,
    pub(crate) is_cold: bool,
    /// Whether it is cold, and must be rewritten or uploaded as this cluster's own.
    pub(crate) needs_download: bool,
    /// Whether its object was missing or corrupt at the last read.
    pub(crate) has_bad_object: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Move {
    ToBucket,
    ToDisk,
    /// It should come back, but does not fit.
    LacksSpace,
    /// It needs a download, after others have been rewritten and uploaded.
    Queued,
}

/// Returns the move of each of `files` that has one, by position. Days before `first_local_day` are
/// due; `None` means that cold storage is being switched off.
pub(crate) fn plan_moves(
    files: &[FileFacts],
    first_local_day: Option<i64>,
    room: DiskRoom,
) -> Vec<(usize, Move)> {
    let is_due = |file: &FileFacts| first_local_day.is_some_and(|first| file.day < first);
    let share = |percent: u64| room.limit.map_or(u64::MAX, |limit| limit / 100 * percent);
    let mut oldest_first = Vec::from_iter(files.iter().enumerate());
    oldest_first.sort_by_key(|(_, file)| file.day);

    let mut moves = Vec::new();
    let mut whole_due = std::collections::HashMap::<u32, usize>::new();
    let mut used = room.used;
    for (position, file) in oldest_first.iter().filter(|(_, file)| !file.is_cold) {
        if is_due(file) || first_local_day.is_some() && used > share(EARLY_MOVE_PERCENT) {
            moves.push((*position, Move::ToBucket));
            *whole_due.entry(file.shard).or_default() += 1;
            used = used.saturating_sub(file.bytes);
        }
    }

    // Uploads may fail, so their space does not count as free.
    let (mut used, mut usable) = (room.used, room.usable);
    for (position, file) in oldest_first.iter().rev().filter(|(_, file)| file.is_cold) {
        let whole = whole_due.entry(file.shard).or_default();
        // A rewrite takes twice the file's size beside the file.
        let fits_disk = 3 * file.bytes <= usable;
        let fits_limit = used + file.bytes <= share(RETURN_PERCENT);
        let step = if !is_due(file) && fits_disk && fits_limit {
            Move::ToDisk
        } else if file.needs_download && fits_disk && *whole < MAX_WHOLE_FOR_REWRITES {
            *whole += usize::from(!file.has_bad_object);
            Move::ToDisk
        } else if file.needs_download && fits_disk {
            Move::Queued
        } else if file.needs_download || first_local_day.is_none() {
            Move::LacksSpace
        } else {
            continue;
        };
        if step == Move::ToDisk {
            (used, usable) = (used + file.bytes, usable - file.bytes);
        }
        moves.push((*position, step));
    }
    moves
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plans for files of 100 bytes, one per day: `w` is whole, `c` cold, `r` cold with a rewrite due,
    /// and `b` the same with a bad object. Returns `^` for an upload, `v` for a download, `!` for a lack of space and `q` if queued.
    fn plan(days: &str, first_local_day: Option<i64>, limit: Option<u64>, usable: u64) -> String {
        let files = (0..).zip(days.chars()).map(|(day, kind)| FileFacts {
            shard: 1,
            day,
            bytes: 100,
            is_cold: kind != 'w',
            needs_download: "rb".contains(kind),
            has_bad_object: kind == 'b',
        });
        let used = 100 * days.matches('w').count() as u64;
        let room = DiskRoom {
            usable,
            used,
            limit,
        };
        let mut result = vec!['.'; days.len()];
        for (position, step) in plan_moves(&Vec::from_iter(files), first_local_day, room) {
            result[position] = match step {
                Move::ToBucket => '^',
                Move::ToDisk => 'v',
                Move::LacksSpace => '!',
                Move::Queued => 'q',
            };
        }
        String::from_iter(result)
    }

    #[test]
    fn days_follow_the_setting_after_in_both_directions() {
        assert_eq!(plan("cwwcw", Some(3), None, 10_000), ".^^v.");
        assert_eq!(plan("ccw", None, None, 10_000), "vv.");
        assert_eq!(plan("ccw", None, None, 350), "!v.");
    }

    #[test]
    fn the_size_limit_moves_the_oldest_days_early_and_they_stay() {
        assert_eq!(plan("wwwww", Some(0), Some(400), 10_000), "^^...");
        assert_eq!(plan("ccwww", Some(0), Some(400), 10_000), ".....");
        assert_eq!(plan("ccwww", None, Some(400), 10_000), "!!...");
    }

    #[test]
    fn few_files_are_downloaded_for_rewrites_at_a_time() {
        assert_eq!(plan("wrrrrrc", Some(9), Some(100), 10_000), "^qqvvv.");
        assert_eq!(plan("r", Some(9), None, 200), "!");
        assert_eq!(plan("rbbbb", Some(9), None, 10_000), "vvvvv");
    }
}
