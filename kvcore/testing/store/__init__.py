"""The conformance suite for stores: `suite` has the class to inherit, and the other modules one topic each."""
