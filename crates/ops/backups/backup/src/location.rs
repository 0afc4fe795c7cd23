//! Parses a target's URL and opens the matching backend. Parse errors never quote the URL, because a malformed URL may
//! contain a password.

use std::path::Path;
use std::sync::Arc;

use crate::directory::{Directory, create_dir};
use crate::error::Error;
use crate::target::{Listing, Target};

const FORMS: &str =
    "use file:///absolute/path, s3://bucket/prefix, gs://bucket/prefix or az://account/container/prefix";

/// A target with its URL.
#[derive(Clone)]
pub struct Location {
    /// The URL without its options, for messages.
    pub url: String,
    /// The storage backend.
    pub target: Arc<dyn Target>,
}

impl Location {
    /// Opens a target given as a URL or an absolute path. This sends no request, so the target need not be reachable.
    ///
    /// # Errors
    /// [`Error::Settings`] for an unknown scheme or option, and for credentials in the URL.
    pub fn open(url: &str) -> Result<Location, Error> {
        let (url, options) = url.split_once('?').unwrap_or((url, ""));
        let (scheme, path) = url.split_once("://").unwrap_or(("file", url));
        let target: Result<Arc<dyn Target>, String> = match scheme {
            _ if path.contains(',') => Err("give one target, without a comma".to_owned()),
            "file" if !options.is_empty() => Err("a directory has no options".to_owned()),
            "file" if path.starts_with('/') => Ok(Arc::new(Directory(path.into()))),
            #[cfg(feature = "cloud")]
            "s3" | "gs" | "az" => {
                backup_cloud::Bucket::open(scheme, path, options).map(|bucket| Arc::new(bucket) as _)
            }
            #[cfg(not(feature = "cloud"))]
            "s3" | "gs" | "az" => {
                Err("this program was built without the feature `cloud`; use a directory".to_owned())
            }
            _ => Err(FORMS.to_owned()),
        };
        Ok(Location {
            target: target.map_err(|text| Error::Settings(format!("invalid --backup-target: {text}")))?,
            url: format!("{scheme}://{}", path.trim_end_matches('/')),
        })
    }

    /// Whether the target is a bucket, and not a directory.
    pub fn is_bucket(&self) -> bool {
        !self.url.starts_with("file:")
    }

    /// Whether the target is a directory that doesn't exist.
    pub fn is_missing(&self) -> bool {
        self.directory()
            .is_some_and(|dir| matches!(dir.try_exists(), Ok(false)))
    }

    /// Creates the target if it is a missing directory. Only do this on first use, because later on a missing directory
    /// means a missing volume.
    pub fn create(&self) -> Result<(), Error> {
        self.directory()
            .map_or(Ok(()), |dir| create_dir(dir, Path::new("/")))
            .map_err(self.failed("write", ""))
    }

    /// A `backup` command for this target, for use in advice. It leaves out a URL that needs quotes, and that of a
    /// bucket, whose options we no longer have. The command then finds the members' target by itself.
    pub fn command(&self, words: &str) -> String {
        let is_plain = self
            .url
            .chars()
            .all(|c| c.is_alphanumeric() || ":/._-".contains(c));
        match is_plain && !self.is_bucket() {
            true => format!("mainstay backup {words} --backup-target={}", self.url),
            false => format!("mainstay backup {words}"),
        }
    }

    fn directory(&self) -> Option<&Path> {
        self.url
            .strip_prefix("file://")
            .filter(|path| !path.is_empty())
            .map(Path::new)
    }

    /// The IDs of the clusters that have a folder in the target, ascending.
    pub fn clusters(&self) -> Result<Vec<u64>, Error> {
        let listing = self.list("")?;
        let mut ids: Vec<u64> = listing
            .folders
            .iter()
            .filter_map(|name| cluster_id(name))
            .collect();
        ids.sort_unstable();
        Ok(ids)
    }

    pub(crate) fn list(&self, folder: &str) -> Result<Listing, Error> {
        self.target.list(folder).map_err(self.failed("list", folder))
    }

    pub(crate) fn failed(&self, action: &'static str, path: &str) -> impl FnOnce(std::io::Error) -> Error {
        let path = format!("{}/{path}", self.url);
        move |source| Error::Target { action, path, source }
    }
}

/// Parses the name of a cluster's folder.
pub(crate) fn cluster_id(name: &str) -> Option<u64> {
    u64::from_str_radix(name, 16)
        .ok()
        .filter(|id| format!("{id:016x}") == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_urls_are_refused_and_not_repeated() {
        for url in [
            "",
            "relative",
            "file://host/path",
            "file:///a?SECRET",
            "/a,/b",
            "ftp://SECRET@host",
            "s3://",
            "az://account",
            "s3://user:SECRET@bucket",
            "s3://user:SECRET/x@bucket",
            "s3://bucket/a/../b",
            "s3://bucket?key=SECRET",
            "s3://bucket?SECRET",
            "s3://bucket?endpoint=https://user:SECRET@host",
            "s3://bucket?endpoint=http://example.com",
            "s3://bucket?endpoint=https://a b",
            "s3://bucket?region=a b",
            "s3://bucket?region=xn--",
            "gs://bucket?region=a",
            "az://account/container?sig=SECRET",
        ] {
            let error = Location::open(url).err().expect(url).to_string();
            assert!(!error.contains("SECRET"), "{error}");
        }
        assert_eq!(
            Location::open("/var/backups/").unwrap().url,
            "file:///var/backups"
        );
    }

    #[test]
    #[cfg(feature = "cloud")]
    fn a_missing_certificate_fails_the_requests_and_not_the_start() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("late.crt");
        let location = Location::open(&format!("s3://bucket?cacert={}", file.display())).unwrap();
        let error = location.clusters().unwrap_err().to_string();
        assert!(error.contains("late.crt"), "{error}");
        // The next request reads the file again.
        std::fs::write(&file, "").unwrap();
        assert_ne!(location.clusters().unwrap_err().to_string(), error);
    }
}
