"""The private modules of Ray's runtime environments that projects import. ftray has no plugins for them."""
