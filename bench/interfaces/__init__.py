"""The part of the benchmark that times every feature through every interface.

An *interface* is a class with a method for each feature that it has. The method does one `Job`. If it reads, it returns
the number of values or keys that it has received. A new interface also needs a line in `part.interfaces`.
"""
