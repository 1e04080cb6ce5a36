"""Downloads, installs and caches runtime environments."""
