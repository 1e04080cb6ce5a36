"""The pure logic of a durable actor: the records that it commits, and the calls that it makes."""
