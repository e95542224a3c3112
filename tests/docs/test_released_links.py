"""Check that the references of released versions to the manual still lead somewhere useful.

Where a section has moved, leave `<a id="old-anchor"></a>` beside a link to its new place.
"""

from tests.docs.support.documents import CHECKOUT, is_valid_link, read_document

LINES = read_document("tests/docs/support/released_links.txt").splitlines()
REFERENCES = [line.partition(" ") for line in LINES if line and not line.startswith("#")]


def test_pages_and_anchors_of_released_versions_exist():
    links = [link for link, _, _ in REFERENCES]
    assert links
    assert [link for link in links if not is_valid_link(link, CHECKOUT / "README.md")] == []


def test_pages_that_released_messages_name_still_cover_their_topics():
    topics = [(page, text) for page, _, text in REFERENCES if text]
    assert topics
    assert [(page, text) for page, text in topics if text not in read_document(page)] == []
