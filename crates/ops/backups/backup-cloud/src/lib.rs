//! Blocking access to buckets in Amazon S3, Google Cloud Storage and Azure Blob Storage, for use as backup targets.
//!
//! The `object_store` crate implements the protocols, signs requests and renews credentials. It is asynchronous while
//! the backup code is blocking, so each [`Bucket`] has a small runtime that runs on the calling thread. Credentials
//! come from the environment or the platform, and never appear in an error message.
//!
//! This code runs inside a member, so neither a wrong setting nor a hostile endpoint may crash it. `service` validates
//! the settings and builds the client, `connector` sends the HTTP requests and checks the responses, and `tokens`
//! checks the credentials that can change while the member runs.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod connector;
mod service;
mod tokens;

use std::io::{self, ErrorKind, Read};
use std::sync::OnceLock;
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use object_store::path::Path;
use object_store::{GetOptions, MultipartUpload, ObjectStore, ObjectStoreExt};
use tokio::runtime::Runtime;

use crate::tokens::TokenFile;

/// The size limit for one value in a response. Without it, a hostile server could crash every member, because
/// `object_store` panics if a URL exceeds 64 KiB. It copies values such as upload IDs and continuation tokens into
/// URLs, where escaping can triple their size.
const VALUE_BYTES_MAX: u64 = 16 << 10;
/// The part size for multipart uploads. One part is in memory at a time, and S3's limit of 10,000 parts allows objects
/// of about 156 GiB.
const PART_BYTES: usize = 16 << 20;
/// The time limit for a listing, in case the server keeps returning more pages forever.
const LISTING_MAX: Duration = Duration::from_secs(120);
const ERROR_CHARS_MAX: usize = 600;

/// The objects under a prefix in a bucket. The methods block, so they must not be called from async code. A missing
/// object is reported as [`ErrorKind::NotFound`], and a refused request as [`ErrorKind::PermissionDenied`].
pub struct Bucket {
    /// The parts of the URL.
    url: [String; 3],
    /// Empty until the credentials and the CA file have been usable. Each request tries them again.
    store: OnceLock<Box<dyn ObjectStore>>,
    prefix: Path,
    runtime: Runtime,
    token_file: Option<TokenFile>,
}

impl Bucket {
    /// Opens a bucket from the parts of the URL `scheme://path?options`, where the scheme is `s3`, `gs` or `az`. This
    /// sends no request.
    ///
    /// # Errors
    /// Fails if the URL is invalid. The message says what is allowed, without quoting the URL, which may contain a
    /// secret. Unusable credentials or certificates fail each request instead.
    pub fn open(scheme: &str, path: &str, options: &str) -> Result<Bucket, String> {
        let (store, prefix) = service::open(scheme, path, options)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        Ok(Bucket {
            url: [scheme, path, options].map(str::to_owned),
            store: store.map_or_else(|_| OnceLock::new(), OnceLock::from),
            prefix,
            token_file: TokenFile::from_env().filter(|_| scheme == "s3"),
            runtime: runtime.map_err(|error| error.to_string())?,
        })
    }

    /// Stores an object. It appears only when it is complete.
    pub fn upload(&self, path: &str, content: &mut dyn Read) -> io::Result<()> {
        let path = self.path(path)?;
        let first = read_part(content)?;
        if first.len() < PART_BYTES {
            return self.wait(self.store()?.put(&path, first.into())).map(drop);
        }
        let mut upload = self.wait(self.store()?.put_multipart(&path))?;
        let uploaded = self.upload_parts(&mut *upload, first, content);
        if uploaded.is_err() {
            let _ = self.wait(upload.abort());
        }
        uploaded
    }

    fn upload_parts(
        &self,
        upload: &mut dyn MultipartUpload,
        mut part: Vec<u8>,
        rest: &mut dyn Read,
    ) -> io::Result<()> {
        while !part.is_empty() {
            self.wait(upload.put_part(part.into()))?;
            part = read_part(rest)?;
        }
        self.wait(upload.complete()).map(drop)
    }

    /// Opens an object.
    pub fn download(&self, path: &str) -> io::Result<impl Read + use<'_>> {
        let mut options = GetOptions::default();
        options.extensions.insert(connector::Streamed);
        let chunks = self
            .wait(self.store()?.get_opts(&self.path(path)?, options))?
            .into_stream();
        Ok(Download {
            bucket: self,
            chunks: chunks.fuse().boxed(),
            chunk: Bytes::new(),
        })
    }

    /// Lists a folder. Each name comes with the object's size in bytes, or `None` for a subfolder.
    pub fn children(&self, folder: &str) -> io::Result<Vec<(String, Option<u64>)>> {
        let (store, folder) = (self.store()?, self.path(folder)?);
        let listing =
            async { tokio::time::timeout(LISTING_MAX, store.list_with_delimiter(Some(&folder))).await };
        let listing = self
            .wait(async { Ok(listing.await) })??
            .map_err(|error| convert(&error))?;
        let objects = listing
            .objects
            .iter()
            .map(|object| (&object.location, Some(object.size)));
        let all = objects.chain(listing.common_prefixes.iter().map(|folder| (folder, None)));
        Ok(all
            .filter_map(|(path, bytes)| Some((path.filename()?.to_owned(), bytes)))
            .collect())
    }

    /// Deletes an object.
    pub fn remove(&self, path: &str) -> io::Result<()> {
        self.wait(self.store()?.delete(&self.path(path)?))
    }

    fn store(&self) -> io::Result<&dyn ObjectStore> {
        if let Some(store) = self.store.get() {
            return Ok(store.as_ref());
        }
        let [scheme, path, options] = &self.url;
        let opened = service::open(scheme, path, options).and_then(|(store, _)| store);
        let store = opened.map_err(io::Error::other)?;
        Ok(self.store.get_or_init(|| store).as_ref())
    }

    fn path(&self, path: &str) -> io::Result<Path> {
        Path::parse(format!("{}/{path}", self.prefix)).map_err(io::Error::other)
    }

    fn wait<T>(&self, request: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
        self.token_file.as_ref().map_or(Ok(()), TokenFile::check)?;
        self.runtime.block_on(request).map_err(|error| convert(&error))
    }
}

struct Download<'a> {
    bucket: &'a Bucket,
    chunks: BoxStream<'static, object_store::Result<Bytes>>,
    chunk: Bytes,
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            match self.bucket.runtime.block_on(self.chunks.next()) {
                Some(chunk) => self.chunk = chunk.map_err(|error| convert(&error))?,
                None => return Ok(0),
            }
        }
        (&mut self.chunk).reader().read(buffer)
    }
}

fn read_part(content: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut part = Vec::with_capacity(PART_BYTES);
    content.take(PART_BYTES as u64).read_to_end(&mut part)?;
    Ok(part)
}

fn convert(error: &object_store::Error) -> io::Error {
    let mut text = without_secrets(&error.to_string());
    let kind = match error {
        object_store::Error::NotFound { .. } => ErrorKind::NotFound,
        // Match on the message, because that is the only place where a failed listing reports its HTTP status.
        _ if text.contains("403 Forbidden") || text.contains("401 Unauthorized") => {
            ErrorKind::PermissionDenied
        }
        _ => ErrorKind::Other,
    };
    if text.contains("//169.254.169.254") {
        text +=
            "; the environment has no credentials, and the platform gave none: see docs/guides/backups.md";
    } else if text.contains("HTTP error: Invalid URI") {
        text +=
            "; a URL is malformed, so check that those in the cloud's environment variables have a scheme";
    }
    io::Error::new(kind, text)
}

/// Strips URL queries from an error message, and reduces an XML response to its error code. Both may contain tokens.
/// For example, S3 echoes the headers of a request whose signature is wrong.
fn without_secrets(text: &str) -> String {
    let (head, xml) = text.split_once('<').unwrap_or((text, ""));
    let head = head
        .rsplit_once("Error performing ")
        .map_or(head, |(_, request)| request);
    let code = xml
        .split_once("<Code>")
        .and_then(|(_, rest)| rest.split('<').next());
    let words = head.split_whitespace().filter_map(|word| word.split('?').next());
    words
        .chain(code)
        .collect::<Vec<_>>()
        .join(" ")
        .chars()
        .take(ERROR_CHARS_MAX)
        .collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn errors_have_no_tokens() {
        let text = "Error performing GET https://a/b?sig=SECRET - 403:\n<Error><Code>Wrong</Code><H>SECRET</H></Error>";
        assert_eq!(super::without_secrets(text), "GET https://a/b - 403: Wrong");
    }
}
