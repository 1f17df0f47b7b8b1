//! A place of backups in memory. All its files have the same content, and none is encrypted.

use std::{fmt, io};

#[derive(Clone, Default)]
pub struct Place {
    pub names: Vec<String>,
    pub content: Vec<u8>,
}

impl Place {
    pub fn inner(&self, _name: &str) -> Self {
        self.clone()
    }

    pub fn places(&self) -> anyhow::Result<Vec<String>> {
        Ok(self.names.clone())
    }

    pub fn list(&self) -> anyhow::Result<Vec<(String, u64)>> {
        Ok(self.names.iter().map(|name| (name.clone(), self.content.len() as u64)).collect())
    }

    pub fn note(&self, _name: &str) -> anyhow::Result<Option<Vec<u8>>> {
        Ok(None)
    }

    pub fn read(&self, _name: &str, take: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> anyhow::Result<()> {
        Ok(take(&self.content)?)
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("memory")
    }
}
