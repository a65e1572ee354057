//! Recognises WordPress, which has no manifest that names its database or its uploads.

use super::tree::SourceTree;

pub(super) fn is_wordpress(tree: &SourceTree<'_>) -> bool {
    tree.has("wp-settings.php")
}
