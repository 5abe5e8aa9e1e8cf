"""Projects that set up one library each, as its documentation says. Only the programs under test import them."""
