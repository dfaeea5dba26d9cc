//! Without concurrent writes, a document's record does exactly what RFC 7396 says.

use proptest::{collection::vec, prelude::*};

use super::replica_fixture::{Replicas, Request};
use crate::{json::test_documents, versions::mode::document::edit::EditKind};

#[test]
fn document_patch_matches_rfc_7396_examples() {
    for [target, patch, result] in test_documents::RFC_EXAMPLES {
        let mut replicas = Replicas::new();
        replicas.write(0, &Request::new(EditKind::Put, 1, target));
        replicas.converge();
        replicas.write(1, &Request::new(EditKind::Patch, 2, patch));
        assert_eq!(replicas.converge(), *result);
    }
}

proptest! {
    /// Each change arrives as a patch or as a put of its result, through any replica and with any date.
    #[test]
    fn sequential_writes_match_json_patch_crate(
        mut expected in test_documents::arbitrary_object(),
        changes in vec((test_documents::arbitrary_object(), 0..3_usize, 0..9_u64, any::<[bool; 2]>()), 1..10),
    ) {
        let mut replicas = Replicas::new();
        replicas.write(0, &Request::new(EditKind::Put, 500, &expected.to_string()));
        prop_assert_eq!(replicas.converge(), expected.to_string());
        for (number, (patch, at, skew, [is_put, has_context])) in (1_u64..).zip(changes) {
            json_patch::merge(&mut expected, &patch);
            let (kind, value) = if is_put { (EditKind::Put, &expected) } else { (EditKind::Patch, &patch) };
            let mut request = Request::new(kind, 100 * skew + number, &format!("{value:#}"));
            if has_context {
                request = request.with_context(&replicas.context(at));
            }
            replicas.write(at, &request);
            prop_assert_eq!(replicas.converge(), expected.to_string());
        }
    }
}
