"""The suite `client`: a program that is far from its cluster, beside Ray Client and a bare socket."""
