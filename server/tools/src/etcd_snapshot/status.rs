//! `daymark snapshot status`: reads and checks a whole snapshot file, and summarises it. The figures, including the
//! hash, and the output formats are those of `etcdutl snapshot status`.

use std::path::Path;

use daymark_backup::units::{plural, size};
use daymark_storage::codec::crc32c_append;
use hashbrown::HashSet;

use super::input;
use super::reader::{Checksum, Integrity};

/// The summary of a snapshot file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The CRC-32C of all bucket names, keys and values.
    pub hash: u32,
    /// The revision of the last change in the file, or 0 if there is none.
    pub revision: i64,
    /// The number of keys that exist at that revision.
    pub total_keys: usize,
    /// The size of the bbolt database in the file, without the checksum that may follow it.
    pub total_bytes: u64,
    /// etcd's storage version. Empty if the file does not record one.
    pub version: String,
    /// The number of tenants. Their keys are not among `total_keys`. It is shown only if there are any, so that other
    /// files have the output of etcdutl.
    pub tenants: usize,
}

/// Reads and checks the whole snapshot at `path` (a file, a pipe, or `-` for standard input), and returns its summary.
pub fn status(path: &Path) -> anyhow::Result<Status> {
    let (file, integrity) = input::open(path, &std::env::temp_dir(), Checksum::IfPresent)?;
    if integrity == Integrity::Unknown {
        errln!(
            "the file has no checksum, so that a damaged value would not be noticed; a saved snapshot has one unless it was cut \
             short, a copy out of a data directory has none"
        );
    }
    let mut hash = 0;
    for bucket in &file.buckets {
        hash = crc32c_append(hash, &bucket.name);
        file.reader.for_each(bucket, &mut |key, value| {
            hash = crc32c_append(crc32c_append(hash, key), value);
            Ok(())
        })?;
    }
    let (mut revision, mut keys) = (0, HashSet::new());
    file.changes(|change| {
        revision = change.at.main;
        if change.is_delete {
            keys.remove(&change.kv.key);
        } else {
            keys.insert(change.kv.key);
        }
        anyhow::Ok(())
    })?;
    let (total_keys, version) = (keys.len(), file.version()?.unwrap_or_default());
    let tenants = file.tenants()?.len();
    Ok(Status { hash, revision, total_keys, total_bytes: file.reader.byte_len(), version, tenants })
}

impl Status {
    fn row(&self) -> Vec<String> {
        let row = [
            format!("{:x}", self.hash),
            self.revision.to_string(),
            self.total_keys.to_string(),
            size(self.total_bytes),
            self.version.clone(),
        ];
        row.into_iter().chain((self.tenants > 0).then(|| self.tenants.to_string())).collect()
    }

    /// The number of tenants after `label`, or nothing if there are none.
    fn tenants_after(&self, label: &str) -> String {
        if self.tenants > 0 { format!("{label}{}", self.tenants) } else { String::new() }
    }

    /// Formats the summary for `--write-out=simple`: one line of comma-separated values.
    pub fn simple(&self) -> String {
        let mut row = self.row();
        if let Some(tenants) = row.get_mut(5) {
            *tenants = plural(self.tenants, "tenant");
        }
        row.join(", ")
    }

    /// Formats the summary for `--write-out=json`.
    pub fn json(&self) -> String {
        format!(
            "{{\"hash\":{},\"revision\":{},\"totalKey\":{},\"totalSize\":{},\"version\":{}{}}}",
            self.hash,
            self.revision,
            self.total_keys,
            self.total_bytes,
            serde_json::Value::from(self.version.clone()),
            self.tenants_after(",\"tenants\":")
        )
    }

    /// Formats the summary for `--write-out=fields`: one line for each field.
    pub fn fields(&self) -> String {
        format!(
            "\"Hash\" : {}\n\"Revision\" : {}\n\"Keys\" : {}\n\"Size\" : {}\n\"Version\" : {}{}",
            self.hash,
            self.revision,
            self.total_keys,
            self.total_bytes,
            self.version,
            self.tenants_after("\n\"Tenants\" : ")
        )
    }

    /// Formats the summary for `--write-out=table`: a table with borders.
    pub fn table(&self) -> String {
        let heads = ["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "VERSION", "TENANTS"];
        let row = self.row();
        bordered_table(&heads[..row.len()], &[row])
    }
}

/// Formats a table as etcd's tools do, without a final line feed. Each row has a cell for each head.
pub fn bordered_table(heads: &[&str], rows: &[Vec<String>]) -> String {
    let width =
        |column: usize| rows.iter().map(|row| row[column].chars().count()).fold(heads[column].len(), usize::max);
    let widths: Vec<usize> = (0..heads.len()).map(width).collect();
    let border = |[left, middle, right]: [&str; 3]| {
        let bars: Vec<_> = widths.iter().map(|width| "─".repeat(width + 2)).collect();
        format!("{left}{}{right}", bars.join(middle))
    };
    let centred: String = heads.iter().zip(&widths).map(|(head, width)| format!("│ {head:^width$} ")).collect();
    let mut lines = vec![border(["┌", "┬", "┐"]), centred + "│"];
    lines.extend((!rows.is_empty()).then(|| border(["├", "┼", "┤"])));
    for row in rows {
        lines.push(row.iter().zip(&widths).map(|(cell, width)| format!("│ {cell:>width$} ")).collect::<String>() + "│");
    }
    lines.push(border(["└", "┴", "┘"]));
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]

    fn forms() {
        let status = Status {
            hash: 0xabc,
            revision: 7,
            total_keys: 3,
            total_bytes: 20_480,
            version: "3.7.0".into(),
            tenants: 0,
        };
        assert_eq!(status.simple(), "abc, 7, 3, 20 kB, 3.7.0");
        assert_eq!(status.json(), r#"{"hash":2748,"revision":7,"totalKey":3,"totalSize":20480,"version":"3.7.0"}"#);
        let lines: Vec<usize> = status.table().lines().map(|line| line.chars().count()).collect();
        assert_eq!(lines, [lines[0]; 5]);
    }
}
