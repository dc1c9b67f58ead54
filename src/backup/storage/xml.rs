//! Reads the XML in which S3 answers.

use roxmltree::Node;

/// The first element with this name, at any depth.
pub fn find<'a, 'input>(node: Node<'a, 'input>, name: &str) -> Option<Node<'a, 'input>> {
    node.descendants().find(|node| node.tag_name().name() == name)
}
