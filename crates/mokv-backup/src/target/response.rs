//! Checks that the response to a list request is a listing. `object_store` takes any XML or HTML page for an empty one.

use object_store::client::{HttpClient, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService};
use quick_xml::Reader;
use quick_xml::events::Event;
use reqwest::Url;
use serde::Deserialize;

use super::marker::CHECK_FOLDER;

/// An HTTP client that fails a list request unless the response is a listing of `bucket`.
#[derive(Debug)]
pub(super) struct CheckedClient {
    pub(super) client: HttpClient,
    pub(super) bucket: String,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the response {0}. Check the endpoint, the addressing style and any proxy")]
struct BadListing(&'static str);

/// The parameters of a list request.
struct ListRequest {
    prefix: String,
    is_azure: bool,
    /// Whether the request lists the top-level folders. An empty result then lets a new cluster start without data.
    lists_folders: bool,
}

/// The checked fields of a listing from S3, Google Cloud Storage or Azure.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Listing {
    #[serde(alias = "@ContainerName")]
    name: String,
    prefix: String,
    is_truncated: Option<bool>,
    next_continuation_token: String,
    common_prefixes: Vec<CommonPrefix>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CommonPrefix {
    prefix: String,
}

#[tonic::async_trait]
impl HttpService for CheckedClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let list = ListRequest::parse(&request.uri().to_string());
        let response = self.client.execute(request).await?;
        let Some(list) = list.filter(|_| response.status().is_success()) else { return Ok(response) };
        let (head, body) = response.into_parts();
        let body = body.bytes().await?;
        list.check(&self.bucket, &body).map_err(|error| HttpError::new(HttpErrorKind::Decode, error))?;
        Ok(HttpResponse::from_parts(head, body.into()))
    }
}

impl ListRequest {
    /// Returns `None` unless `url` requests a listing.
    fn parse(url: &str) -> Option<Self> {
        let url = Url::parse(url).ok()?;
        let value = |wanted| url.query_pairs().find(|(name, _)| name == wanted).map(|(_, value)| value.into_owned());
        let is_azure = value("comp").is_some_and(|operation| operation == "list");
        let (prefix, lists_folders) = (value("prefix").unwrap_or_default(), value("delimiter").is_some());
        (is_azure || value("list-type").is_some()).then_some(Self { prefix, is_azure, lists_folders })
    }

    fn check(&self, bucket: &str, body: &[u8]) -> Result<(), BadListing> {
        if !has_root(body, if self.is_azure { "EnumerationResults" } else { "ListBucketResult" }) {
            return Err(BadListing("is not the listing of a bucket"));
        }
        let listing: Listing = quick_xml::de::from_reader(body).map_err(|_| BadListing("is a malformed listing"))?;
        if listing.is_truncated == Some(true) && listing.next_continuation_token.is_empty() {
            return Err(BadListing("is an incomplete listing without a continuation token"));
        }
        // Compare names only if nothing was found, because an access point answers with the name of its bucket.
        let is_content = |folder: &CommonPrefix| {
            folder.prefix.strip_prefix(&self.prefix).is_some_and(|name| name.trim_end_matches('/') != CHECK_FOLDER)
        };
        if !self.lists_folders || listing.common_prefixes.iter().any(is_content) {
            return Ok(());
        }
        if listing.name != bucket || listing.prefix.trim() != self.prefix.trim() {
            return Err(BadListing("does not name the requested bucket and folder"));
        }
        if listing.is_truncated.is_none() && !self.is_azure {
            return Err(BadListing("does not say whether the listing is complete"));
        }
        Ok(())
    }
}

/// Returns whether the first element of the XML document `body` is called `name`.
fn has_root(body: &[u8], name: &str) -> bool {
    let mut reader = Reader::from_reader(body);
    loop {
        match reader.read_event() {
            Ok(Event::Start(root) | Event::Empty(root)) => return root.local_name().as_ref() == name.as_bytes(),
            Ok(Event::Eof) | Err(_) => return false,
            Ok(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accepts(query: &str, body: &str) -> bool {
        let list = ListRequest::parse(&format!("http://127.0.0.1/b?delimiter=%2F&prefix=a+b%2F&{query}"));
        list.expect("a list request").check("b", body.as_bytes()).is_ok()
    }

    #[test]
    fn only_a_complete_listing_of_the_bucket_and_folder_counts_as_empty() {
        let empty = "<?xml version=\"1.0\"?>\n<ListBucketResult xmlns=\"x\"><Name>b</Name><Prefix>a b/</Prefix>\
                     <IsTruncated>false</IsTruncated></ListBucketResult>";
        assert!(accepts("list-type=2", empty));
        for (right, wrong) in [
            (empty, ""),
            (empty, "<ListBucketResult/>"),
            ("ListBucketResult", "html"),
            ("</ListBucketResult>", ""),
            (">b<", ">other<"),
            ("b</Name>", "other</Name><CommonPrefixes><Prefix>a b/check/</Prefix></CommonPrefixes>"),
            ("a b/", ""),
            ("false", "true"),
            ("<IsTruncated>false</IsTruncated>", ""),
        ] {
            assert!(!accepts("list-type=2", &empty.replace(right, wrong)), "{right} as {wrong:?}");
        }
        let azure = "\u{feff}<EnumerationResults ContainerName=\"b\"><Prefix>a b/</Prefix><Blobs/><NextMarker/></EnumerationResults>";
        assert!(accepts("comp=list", azure));
        assert!(!accepts("comp=list", &azure.replace(" ContainerName=\"b\"", "")), "the list of containers");
    }
}
