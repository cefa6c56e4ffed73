"""Evidence of hangs: whether a process works, and where it is. A worker collects some of it, and its agent the rest."""
