//! Records in a restored data directory when its backup began. The shards are exported one after
//! the other, so only until that time do all of them have their samples.

use std::io;
use std::path::Path;

use model::Failure;
use model::time::parse_compact_time;

use crate::manifest::is_generated_backup_name;

/// The file that has the name of the backup.
const FILE: &str = "RESTORED_FROM";

pub(crate) fn record_backup_name(dir: &Path, name: &str) -> Result<(), Failure> {
    let path = dir.join(FILE);
    std::fs::write(&path, format!("{name}\n"))
        .map_err(|error| Failure::internal(format!("cannot write {}: {error}", path.display())))
}

/// Returns the start of the backup from which `dir` was restored, in ms. Returns `None` if `dir`
/// does not name one, as a snapshot does not.
pub fn read_start_of_restored_backup(dir: &Path) -> io::Result<Option<i64>> {
    let name = match std::fs::read_to_string(dir.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        name => name?,
    };
    Ok(parse_compact_time(&name).filter(|_| is_generated_backup_name(&name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_directory_knows_the_start_of_its_backup() {
        let dir = tempfile::tempdir().unwrap();
        let read = || read_start_of_restored_backup(dir.path()).unwrap();
        assert_eq!(read(), None);

        let name = crate::manifest::backup_name_prefix(1_798_581_698_096) + "-6caa040c";
        record_backup_name(dir.path(), &name).unwrap();
        assert_eq!(read(), Some(1_798_581_698_096));
    }
}
