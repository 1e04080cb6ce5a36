"""The pure logic of a durable actor: the calls that it serves, the records that it commits, and the calls it makes."""
