//! Implements [`Target`] for the cloud buckets of the `backup-cloud` crate.

use std::io::{self, Read};

use crate::target::{Listing, Target};

impl Target for backup_cloud::Bucket {
    fn write(&self, path: &str, content: &mut dyn Read) -> io::Result<()> {
        self.upload(path, content)
    }

    fn read(&self, path: &str) -> io::Result<Box<dyn Read + '_>> {
        Ok(Box::new(self.download(path)?))
    }

    fn list(&self, folder: &str) -> io::Result<Listing> {
        let mut listing = Listing::default();
        for (name, bytes) in self.children(folder)? {
            match bytes {
                Some(bytes) => listing.files.push((name, bytes)),
                None => listing.folders.push(name),
            }
        }
        Ok(listing)
    }

    fn delete(&self, path: &str) -> io::Result<()> {
        self.remove(path)
    }
}
