"""Downloads, unpacks and caches runtime environments."""
