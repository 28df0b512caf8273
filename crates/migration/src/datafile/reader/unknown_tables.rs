//! Refuses a source that has data which a copy would leave behind.

use super::{Reader, Source};
use crate::redb::tables::FileRole;
use crate::rows::read_error::SourceError;

impl Source {
    /// Fails if a redb file lacks a table of `role`, or has rows that a copy would lose. A SQLite
    /// file always passes.
    pub(super) fn require_role(&self, role: FileRole) -> Result<(), SourceError> {
        let Reader::Redb(reader) = &self.reader else {
            return Ok(());
        };
        let found = reader.tables();
        let wrong_content = |reason| {
            Err(SourceError::WrongContent {
                path: self.path.clone(),
                wanted: role.name(),
                reason,
            })
        };
        for needed in role.required_tables() {
            if !found.iter().any(|table| table.name == needed) {
                let names: Vec<_> = found.iter().map(|table| table.name.as_str()).collect();
                return wrong_content(format!(
                    "it has no table {needed} (it has: {})",
                    names.join(", ")
                ));
            }
        }
        match found
            .iter()
            .find(|t| t.rows > 0 && !role.may_have_rows(&t.name))
        {
            Some(table) => wrong_content(format!(
                "its table {} has {} {} that a migration would leave behind",
                table.name,
                table.rows,
                if table.rows == 1 { "row" } else { "rows" }
            )),
            None => Ok(()),
        }
    }

    /// How many rows a redb file's table has; 0 if there is no such table, and for a SQLite file.
    pub(super) fn rows_of(&self, name: &str) -> Result<u64, SourceError> {
        let tables = match &self.reader {
            Reader::Redb(reader) => reader.tables(),
            Reader::Sqlite(_) => Vec::new(),
        };
        let table = tables.iter().find(|table| table.name == name);
        Ok(table.map_or(0, |table| table.rows))
    }
}
